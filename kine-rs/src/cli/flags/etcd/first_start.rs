//! The first start of a cluster: the members that the flags name, and the ids derived from them.
//!
//! Ids are computed as etcd computes them, so the same flags give the same ids, and clusters with different tokens have different
//! ids. A store that has been started before ignores these flags.

use super::{Flags, VerifyError};
use raftstore::Start;
use raftstore::identity::member_id;
use raftstore::membership::Member;
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};

#[derive(Clone, Debug)]
pub struct FirstStart {
    name: String,
    /// Peer URLs that this member advertises.
    peer_urls: Vec<String>,
    token: String,
    /// True with `--initial-cluster-state=existing`.
    pub joins: bool,
    /// The names and peer URLs in `--initial-cluster`. If empty, the cluster consists of this member with `peer_urls`.
    members: BTreeMap<String, Vec<String>>,
}

impl FirstStart {
    /// # Errors
    /// When a member has no name or no URL.
    pub fn of(flags: &Flags<'_>) -> Result<FirstStart, VerifyError> {
        let mut members = BTreeMap::<String, Vec<String>>::new();
        for member in flags.list("initial-cluster") {
            let (name, url) = member.split_once('=').ok_or_else(|| VerifyError::NoMember(member.clone()))?;
            members.entry(name.trim().to_owned()).or_default().push(url.trim().to_owned());
        }
        Ok(FirstStart {
            name: flags.0.text("name").to_owned(),
            peer_urls: flags.advertised("initial-advertise-peer-urls", "listen-peer-urls"),
            token: flags.0.text("initial-cluster-token").to_owned(),
            joins: flags.0.text("initial-cluster-state") == "existing",
            members,
        })
    }

    pub fn in_empty_dir(&self) -> Start {
        if self.joins { self.join() } else { self.found() }
    }

    /// Starts a new raft group that has only this member, whatever `--initial-cluster` says.
    pub fn alone(&self) -> Start {
        FirstStart { members: BTreeMap::new(), ..self.clone() }.found()
    }

    /// Joins the raft group of the other members, which must have added this member already.
    pub fn join(&self) -> Start {
        let others = self.members.iter().filter(|(name, _)| **name != self.name);
        let others = others.flat_map(|(_, urls)| urls).cloned().collect();
        Start::Ask { peer_urls: self.peer_urls.clone(), others }
    }

    /// Starts a new raft group together with the other members.
    pub fn found(&self) -> Start {
        let founder = |(name, urls): (&String, &Vec<String>)| Member {
            id: member_id(urls, &self.token, None),
            name: name.clone(),
            peer_urls: urls.clone(),
            ..Member::default()
        };
        let alone = BTreeMap::from([(self.name.clone(), self.peer_urls.clone())]);
        let members = if self.members.is_empty() { &alone } else { &self.members };
        let founders: Vec<Member> = members.iter().map(founder).collect();
        let own = founders.iter().find(|member| member.name == self.name).map_or(0, |member| member.id);
        Start::Found { id: own, members: founders }
    }

    /// Checks that `--initial-cluster` lists this member under its name, with its peer URLs or with URLs that resolve to the same
    /// addresses. Host names are resolved only if the URLs differ.
    ///
    /// # Errors
    /// Fails if this member is not in the list, or if two members have the same URL.
    pub fn check(&self) -> Result<(), VerifyError> {
        if self.members.is_empty() {
            return Ok(());
        }
        self.check_urls_differ()?;
        let name = &self.name;
        let urls = self.members.get(name).ok_or_else(|| VerifyError::NotInCluster(name.clone()))?;
        let missing = |from: &[String], of: &[String]| of.iter().find(|url| !from.contains(*url)).cloned();
        let difference = match (missing(&self.peer_urls, urls), missing(urls, &self.peer_urls)) {
            (None, None) => return Ok(()),
            (Some(missing), _) => VerifyError::NotAdvertisedToPeers {
                name: name.clone(),
                missing,
                given: self.peer_urls.join(","),
            },
            (None, Some(missing)) => {
                let given: Vec<_> = urls.iter().map(|url| format!("{name}={url}")).collect();
                VerifyError::NotInInitialCluster { missing, given: given.join(",") }
            }
        };
        match (resolved(urls), resolved(&self.peer_urls)) {
            (Some(here), Some(there)) if here == there => Ok(()),
            _ => Err(difference),
        }
    }

    /// Refuses a URL that two members share. Ids are derived from the URLs, so such members would count as two voters but have
    /// only one vote.
    fn check_urls_differ(&self) -> Result<(), VerifyError> {
        let mut owners = BTreeMap::new();
        for (name, urls) in &self.members {
            for url in urls {
                if let Some(first) = owners.insert(url, name).filter(|first| *first != name) {
                    let (url, first, second) = (url.clone(), first.clone(), name.clone());
                    return Err(VerifyError::DuplicateUrl { url, first, second });
                }
            }
        }
        Ok(())
    }
}

/// The scheme and address of each URL, sorted. `None` if a host name cannot be resolved.
fn resolved(urls: &[String]) -> Option<Vec<(String, SocketAddr)>> {
    let mut all = Vec::new();
    for url in urls {
        let (scheme, host) = url.split_once("://")?;
        all.push((scheme.to_owned(), host.to_socket_addrs().ok()?.next()?));
    }
    all.sort();
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::identity::cluster_id;

    /// The id of the member, and the id of the new cluster that the member starts.
    fn ids(peer_urls: &[&str], token: &str) -> (u64, u64) {
        let peer_urls = peer_urls.iter().map(|url| (*url).to_owned()).collect();
        let first = FirstStart {
            name: "x".into(),
            peer_urls,
            token: token.to_owned(),
            joins: false,
            members: BTreeMap::new(),
        };
        let Start::Found { id, members } = first.found() else { panic!("it founds a cluster") };
        (id, cluster_id(&members))
    }

    #[test]
    fn ids_are_those_of_etcd() {
        // The ids of an `etcd` without flags.
        let (member_id, cluster_id) = ids(&["http://localhost:2380"], "etcd-cluster");
        assert_eq!(format!("{member_id:x} {cluster_id:x}"), "8e9e05c52164694d cdf818194e3a8c32");
    }

    #[test]
    fn ids_depend_on_the_token_and_not_on_the_order_of_urls() {
        let one = ids(&["http://a:1", "http://b:2"], "t");
        assert_eq!(ids(&["http://b:2", "http://a:1"], "t"), one);
        assert_ne!(ids(&["http://a:1", "http://b:2"], "u"), one);
    }
}
