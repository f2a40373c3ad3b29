//! The Cluster service, which lists and changes the members of a raft group. A store that is not replicated has one member, whose
//! peer URLs can be changed.

use super::error::{
    MEMBER_NOT_FOUND, MEMBER_URL_EXISTS, MEMBER_URLS_INVALID, NO_LEARNER, NOT_ENOUGH_STARTED,
};
use super::members::{listed, shown};
use super::{Api, Authority};
use crate::apply::{Command, Reply};
use crate::store::Freshness;
use proto::etcdserverpb::cluster_server::Cluster;
use proto::etcdserverpb::{
    Member as ListedMember, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use raftstore::identity::member_id;
use raftstore::membership::{Change, Member};
use std::time::SystemTime;
use tonic::{Request, Response, Status};

const ONE_MEMBER: &str = "etcdserver: this store has one member and its membership cannot be changed";

#[tonic::async_trait]
impl Cluster for Api {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        if request.get_ref().linearizable && self.store.group().is_some() {
            let members = listed(&*self.store.members(self.requester(&request)?).await?);
            return Ok(Response::new(MemberListResponse { header: self.header_without_revision(), members }));
        }
        self.known_caller(&request)?;
        if request.get_ref().linearizable {
            self.store.read(Freshness::Linearizable).await?;
        }
        Ok(Response::new(MemberListResponse {
            header: self.header_without_revision(),
            members: self.members(&request),
        }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let urls = &request.get_ref().peer_ur_ls;
        // As in etcd, the URLs are checked before the caller's permissions are.
        if urls.is_empty() || !urls.iter().all(|url| is_peer_url(url)) {
            return Err(Status::invalid_argument(MEMBER_URLS_INVALID));
        }
        let requester = self.root_requester(&request).await?;
        if let Some(group) = self.store.group() {
            let MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
            let added = unix_seconds();
            let member = Member {
                id: member_id(&peer_ur_ls, &format!("{:x}", group.cluster_id()), Some(added)),
                peer_urls: peer_ur_ls,
                learner: is_learner,
                ..Member::default()
            };
            let members = self.store.change_members(requester, Change::Add(member.clone())).await?;
            return Ok(Response::new(MemberAddResponse {
                header: self.header_without_revision(),
                member: Some(shown(members.added(&member.peer_urls).unwrap_or(&member))),
                members: listed(&members),
            }));
        }
        let view = self.store.view();
        let known = view.peer_urls.as_deref().unwrap_or_default();
        if urls.iter().any(|url| known.contains(url)) {
            return Err(Status::failed_precondition(MEMBER_URL_EXISTS));
        }
        Err(Status::unimplemented(ONE_MEMBER))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let requester = self.root_requester(&request).await?;
        if self.store.group().is_some() {
            let members = self.store.change_members(requester, Change::Remove(request.get_ref().id)).await?;
            let (header, members) = (self.header_without_revision(), listed(&members));
            return Ok(Response::new(MemberRemoveResponse { header, members }));
        }
        self.check_member(request.get_ref().id)?;
        // etcd refuses to remove its last member with the same error text and the code Unknown.
        Err(Status::unknown(NOT_ENOUGH_STARTED))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let requester = self.root_requester(&request).await?;
        let MemberUpdateRequest { id, peer_ur_ls } = request.get_ref();
        if self.store.group().is_some() {
            let change = Change::Readdress { id: *id, peer_urls: peer_ur_ls.clone() };
            let members = self.store.change_members(requester, change).await?;
            let (header, members) = (self.header_without_revision(), listed(&members));
            return Ok(Response::new(MemberUpdateResponse { header, members }));
        }
        self.check_member(*id)?;
        // Any text is accepted, and so is an empty list. In etcd, too, only clients check the form of the URLs.
        match self.store.propose(requester, Command::PeerUrls(peer_ur_ls.as_slice().into())).await? {
            Reply::Done(()) => tracing::info!(member = format!("{id:x}"), ?peer_ur_ls, "updated member"),
            other => unreachable!("peer URLs are answered with peer URLs, not {other:?}"),
        }
        Ok(Response::new(MemberUpdateResponse {
            header: self.header_without_revision(),
            members: self.members(&request),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let requester = self.root_requester(&request).await?;
        if self.store.group().is_some() {
            let members = self.store.change_members(requester, Change::Promote(request.get_ref().id)).await?;
            let (header, members) = (self.header_without_revision(), listed(&members));
            return Ok(Response::new(MemberPromoteResponse { header, members }));
        }
        self.check_member(request.get_ref().id)?;
        Err(Status::failed_precondition(NO_LEARNER))
    }
}

impl Api {
    /// As in etcd, the headers of this service have no revision.
    fn header_without_revision(&self) -> Option<ResponseHeader> {
        Some(self.store.header(0))
    }

    /// Lists all members. A store without a raft group has one member, whose URLs default to the address that this client used.
    fn members<T>(&self, request: &Request<T>) -> Vec<ListedMember> {
        if let Some(group) = self.store.group() {
            return listed(&group.membership());
        }
        let used = || request.extensions().get::<Authority>().map(|Authority(url)| url.clone());
        let client_urls = &self.about.client_urls;
        vec![ListedMember {
            id: self.store.identity().member_id,
            name: self.about.member_name.clone(),
            peer_ur_ls: match &self.store.view().peer_urls {
                Some(urls) => urls.to_vec(),
                None => Vec::from_iter(used()),
            },
            client_ur_ls: if client_urls.is_empty() { Vec::from_iter(used()) } else { client_urls.clone() },
            is_learner: false,
        }]
    }

    fn check_member(&self, id: u64) -> Result<(), Status> {
        if id == self.store.identity().member_id { Ok(()) } else { Err(Status::not_found(MEMBER_NOT_FOUND)) }
    }
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// True for `http://host:port` without a path, and for a Unix socket of any form, each with or without TLS.
fn is_peer_url(url: &str) -> bool {
    let url = url.trim();
    match url.split_once(':') {
        Some(("unix" | "unixs", _)) => true,
        Some(("http" | "https", address)) => {
            let has_path = address.trim_start_matches('/').contains('/');
            !has_path && url.parse::<http::Uri>().is_ok_and(|url| url.port_u16().is_some())
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_reached_at_a_port_or_a_socket() {
        for url in ["http://h:2380", " https://[::1]:1", "unix://127.0.0.1:2100112345", "unixs:///run/a.sock"]
        {
            assert!(is_peer_url(url), "{url}");
        }
        for url in ["", "h:2380", "http://h", "http://h:2380/", "http://h:2380/path", "ftp://h:1"] {
            assert!(!is_peer_url(url), "{url}");
        }
    }
}
