//! Resolves a name as the C library does for an application: with the servers, the search list and `ndots` of a `resolv.conf`.
//!
//! Unlike the C library, this resolver tells which search domains got an answer and which did not, so that `k0s check` and the
//! status can name the domain. `dns` sends the queries.

use std::net::{IpAddr, SocketAddr};

use futures::future::join_all;

use super::dns::{self, Answer};

const PORT: u16 = 53;
/// The C library and the kubelet ignore further servers.
const SERVERS_MAX: usize = 3;
/// The kubelet's limit on the number of search domains.
const DOMAINS_MAX: usize = 32;

pub const WILDCARD_REMEDY: &str = "remove the wildcard record, or remove the domain from the `search` line in the node's \
 /etc/resolv.conf. Alternatively, set `resolvConf` in a worker profile to a file without that domain. Then recreate the node's pods";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolver {
    pub(crate) servers: Vec<SocketAddr>,
    pub(crate) search: Vec<String>,
    /// A name with fewer dots than this is tried with the search domains first.
    ndots: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resolution {
    /// Empty if the name does not resolve.
    pub addresses: Vec<IpAddr>,
    /// The search domain under which the addresses were found. `None` if they were found for the name without a search domain.
    pub domain: Option<String>,
    /// The search domains that were tried earlier, and for which no server has answered.
    pub silent: Vec<String>,
}

impl Resolver {
    pub fn parse(resolv_conf: &str) -> Resolver {
        let mut resolver = Resolver { servers: Vec::new(), search: Vec::new(), ndots: 1 };
        for line in resolv_conf.lines() {
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse().ok());
                    resolver.servers.extend(address.map(|address| SocketAddr::new(address, PORT)));
                }
                Some("search" | "domain") => {
                    let domains =
                        words.map(|word| word.trim_end_matches('.')).filter(|word| !word.is_empty());
                    resolver.search = domains.take(DOMAINS_MAX).map(str::to_owned).collect();
                }
                Some("options") => {
                    let given = words.find_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    resolver.ndots = given.unwrap_or(resolver.ndots);
                }
                _ => {}
            }
        }
        resolver.servers.truncate(SERVERS_MAX);
        resolver
    }

    /// Queries all candidate names at once, so that the timeouts of search domains without an answer do not add up.
    pub async fn resolve(&self, name: &str) -> Resolution {
        let domains = self.domains_for(name);
        let ask = async |domain: &Option<&str>| match domain {
            Some(domain) => self.ask(&format!("{name}.{domain}")).await,
            None => self.ask(name).await,
        };
        let answers = join_all(domains.iter().map(ask)).await;
        let mut silent = Vec::new();
        for (domain, answer) in domains.into_iter().zip(answers) {
            let domain = domain.map(str::to_owned);
            match answer {
                Answer::Exists(addresses) if !addresses.is_empty() => {
                    return Resolution { addresses, domain, silent };
                }
                Answer::Silent => silent.extend(domain),
                Answer::Exists(_) | Answer::NoSuchName => {}
            }
        }
        Resolution { silent, ..Resolution::default() }
    }

    /// The domains to append to `name`, in the order of their use. `None` stands for the name itself.
    fn domains_for(&self, name: &str) -> Vec<Option<&str>> {
        let search = self.search.iter().map(|domain| Some(domain.as_str()));
        match name.matches('.').count() < self.ndots {
            _ if name.ends_with('.') => vec![None],
            true => search.chain([None]).collect(),
            false => [None].into_iter().chain(search).collect(),
        }
    }

    async fn ask(&self, name: &str) -> Answer {
        let answers = join_all(self.servers.iter().map(|server| dns::look_up(*server, name))).await;
        answers.into_iter().find(|answer| *answer != Answer::Silent).unwrap_or(Answer::Silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::dns::tests::serve;

    #[test]
    fn the_last_search_line_counts_and_ndots_decides_the_order() {
        let resolver = Resolver::parse(
            "domain old\nsearch a. b . # c\n; nameserver 192.0.2.1\nnameserver\t192.0.2.2\noptions edns0 ndots:2\n",
        );
        assert_eq!(resolver.servers, ["192.0.2.2:53".parse().unwrap()]);
        assert_eq!(resolver.domains_for("x.y"), [Some("a"), Some("b"), None]);
        assert_eq!(resolver.domains_for("x.y.z"), [None, Some("a"), Some("b")]);
        assert_eq!(resolver.domains_for("x."), [None]);
    }

    #[tokio::test]
    async fn a_wildcard_domain_answers_before_the_name_itself_and_a_failing_domain_is_passed() {
        let servers = vec![serve().await];
        let resolver = |text| Resolver { servers: servers.clone(), ..Resolver::parse(text) };
        let wild = resolver("search failing empty wild\noptions ndots:5");
        let expected = Resolution {
            addresses: vec![[192, 0, 2, 99].into()],
            domain: Some("wild".into()),
            silent: vec!["failing".into()],
        };
        assert_eq!(wild.resolve("api.test").await, expected);
        let own = Resolution { addresses: vec![[192, 0, 2, 1].into()], ..Resolution::default() };
        assert_eq!(wild.resolve("api.test.").await, own);
        assert_eq!(resolver("search wild").resolve("api.test").await, own);
        assert_eq!(resolver("search lan").resolve("other").await, Resolution::default());
    }
}
