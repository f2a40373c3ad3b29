//! The *roster* is a cluster's id and membership, which any member gives out on request.
//!
//! A machine asks for the roster in order to join. A member also asks for it when another member refuses its connection and
//! claims that it was removed. The roster shows whether that claim is true.

use super::connection::{
    Channel, ConnectError, Connection, Frames, GREETING_TIMEOUT, Greeting, Refusal, accept, connect,
    put_frame,
};
use super::tls::Tls;
use super::{Local, race};
use crate::membership::{Member, Membership};
use crate::socket::{Accepting, Listener};
use bytes::BytesMut;
use futures::future::join_all;
use prost::Message;
use std::convert::Infallible;
use std::io;
use tokio::io::AsyncWriteExt;

/// A cluster as one of its members knows it.
#[derive(Clone, PartialEq, Message)]
pub struct Roster {
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    #[prost(message, required, tag = "2")]
    pub membership: Membership,
}

impl Roster {
    /// The member that was added with these peer URLs, in any order.
    pub fn member_at(&self, peer_urls: &[String]) -> Option<&Member> {
        let same = |member: &&Member| {
            member.peer_urls.len() == peer_urls.len()
                && peer_urls.iter().all(|url| member.peer_urls.contains(url))
        };
        self.membership.members.iter().find(same)
    }
}

/// Asks the members at these URLs, and returns the first answer.
pub async fn ask(urls: &[String], tls: Option<&Tls>) -> Result<Roster, ConnectError> {
    let greeting = Greeting { channel: Channel::Roster, cluster: 0, from: 0, to: 0, url: String::new() };
    let asked = race::first(urls.iter().map(|url| ask_at(url, &greeting, tls)).collect()).await;
    asked.map_err(|mut errors| errors.pop().unwrap_or(ConnectError::Url(String::new())))
}

async fn ask_at(url: &str, greeting: &Greeting, tls: Option<&Tls>) -> Result<Roster, ConnectError> {
    let connection = connect(url, greeting, tls).await?;
    Ok(tokio::time::timeout(GREETING_TIMEOUT, read(connection))
        .await
        .map_err(|_| ConnectError::Timeout)??)
}

/// Asks the member at `url` for its roster (its member list), after it has claimed that this member was removed. Returns the
/// roster if it confirms the removal. With TLS the roster is authenticated, whereas the claim could have come from any machine.
pub async fn confirming_removal(local: &Local, to: u64, url: &str) -> Option<Roster> {
    let Local { cluster, member, tls, .. } = local;
    let greeting = Greeting { channel: Channel::Roster, cluster: *cluster, from: 0, to, url: String::new() };
    let roster = ask_at(url, &greeting, tls.as_ref()).await.ok();
    roster.filter(|roster| roster.cluster == *cluster && roster.membership.removed.contains(member))
}

async fn read(connection: Connection) -> io::Result<Roster> {
    Ok(Roster::decode(Frames::new(connection).next().await?)?)
}

/// Tells callers on these sockets that this member is still starting, so that other founding members don't wait for its member
/// list. Never returns.
pub async fn refuse_while_starting(listeners: &[Listener], tls: Option<&Tls>) -> Infallible {
    let answer = async |listener: &Listener| -> io::Result<Infallible> {
        let listener = Accepting::new(listener.try_clone()?)?;
        loop {
            // This always ends with an error, because the caller is refused.
            let _ = accept(listener.accept().await?, tls, |_| Err(Refusal::Starting)).await;
        }
    };
    // If a socket fails, its callers get no answer and have to wait for their timeout.
    join_all(listeners.iter().map(answer)).await;
    std::future::pending().await
}

pub async fn answer(local: &Local, mut connection: Connection) -> io::Result<()> {
    let membership = local.membership.lock().expect("no holder of the membership panics").clone();
    let mut buffer = BytesMut::new();
    let roster = Roster { cluster: local.cluster, membership };
    put_frame(&mut buffer, |buffer| roster.encode(buffer).expect("the buffer grows"));
    connection.write_all_buf(&mut buffer).await?;
    connection.shutdown().await
}
