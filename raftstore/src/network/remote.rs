//! Holds the addresses of another member, and opens connections to it for the tasks that talk to it.

use super::connection::{Channel, ConnectError, Connection, Greeting, Refusal, connect};
use super::roster::{self, Roster};
use super::tls::Tls;
use super::{Arrival, Local, race};
use crate::socket::Address;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

#[derive(Clone)]
pub struct Remote {
    pub local: Arc<Local>,
    pub id: u64,
    addresses: Arc<Mutex<Addresses>>,
    /// Notified when the member has connected again, so that the next connection attempt does not wait for its backoff.
    pub(super) is_back: Arc<Notify>,
}

struct Addresses {
    /// See [`crate::machine::Machine::contacts`].
    listed: Vec<String>,
    /// The address that answered last. It may no longer be in `listed`.
    reached: Option<String>,
}

impl Remote {
    pub(super) fn new(local: &Arc<Local>, id: u64, listed: Vec<String>) -> Remote {
        let addresses = Arc::new(Mutex::new(Addresses { listed, reached: None }));
        Remote { local: Arc::clone(local), id, addresses, is_back: Arc::default() }
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        self.addresses.lock().expect("no holder of the addresses panics")
    }

    /// Sets the addresses for future connections. As in etcd, open connections are kept.
    pub(super) fn readdress(&self, urls: Vec<String>) {
        self.addresses().listed = urls;
    }

    fn greeting(&self, channel: Channel) -> Greeting {
        let Local { cluster, member, url, .. } = &*self.local;
        Greeting { channel, cluster: *cluster, from: *member, to: self.id, url: url.clone() }
    }

    /// Connects to the first listed address that answers, or else to the address that answered last. So a wrong address in the
    /// membership does no harm until one of the two members restarts.
    pub async fn connect(&self, channel: Channel) -> Result<Connection, ConnectError> {
        let urls = {
            let Addresses { listed, reached } = &*self.addresses();
            let before = reached.iter().filter(|url| !listed.contains(url));
            listed.iter().chain(before).cloned().collect::<Vec<_>>()
        };
        let greeting = self.greeting(channel);
        let attempts = urls.into_iter().map(|url| self.connect_to(url, &greeting));
        let connected = race::first(attempts.collect()).await;
        connected.map_err(|errors| errors.into_iter().next().unwrap_or(ConnectError::Url(String::new())))
    }

    async fn connect_to(&self, url: String, greeting: &Greeting) -> Result<Connection, ConnectError> {
        let connected = connect(&url, greeting, self.local.tls.as_ref()).await;
        match &connected {
            Ok(_) => self.addresses().reached = Some(url),
            Err(ConnectError::Refused(Refusal::Removed)) => {
                if let Some(roster) = roster::confirming_removal(&self.local, self.id, &url).await {
                    let is_certain = self.proves_itself_at(&url) || self.goes_on_alone(&roster);
                    let _ = self.local.arrivals.send(Arrival::Removed { by: self.id, is_certain }).await;
                }
            }
            Err(_) => {}
        }
        connected
    }

    /// True if the member that answers at this URL must present a certificate signed by the members' CA.
    fn proves_itself_at(&self, url: &str) -> bool {
        let is_secure = Address::parse(url).is_some_and(|(_, is_secure)| is_secure);
        is_secure && self.local.tls.as_ref().is_some_and(Tls::checks_members)
    }

    /// True if the remote member has removed all other voters that the local member knows, as force-new-cluster does. In that case
    /// no second member can confirm the removal. The removal must count anyway, or the removed members would keep running as a
    /// separate cluster.
    fn goes_on_alone(&self, Roster { membership, .. }: &Roster) -> bool {
        let known = self.local.membership.lock().expect("no holder of the membership panics");
        let mut others = known.voters().filter(|member| member.id != self.id);
        membership.member(self.id).is_some() && others.all(|member| membership.removed.contains(&member.id))
    }

    /// Reports that the member has exited, if its machine answers but nothing listens there. In all other cases, only the election
    /// timeout detects that the member is gone.
    pub(super) async fn check_for_exit(self) {
        let url = {
            let Addresses { listed, reached } = &*self.addresses();
            reached.as_ref().or(listed.first()).cloned().unwrap_or_default()
        };
        let has_exited = match connect(&url, &self.greeting(Channel::Roster), self.local.tls.as_ref()).await {
            Err(ConnectError::Io(error)) => matches!(
                error.kind(),
                ErrorKind::ConnectionRefused
                    | ErrorKind::ConnectionReset
                    | ErrorKind::BrokenPipe
                    | ErrorKind::UnexpectedEof
                    | ErrorKind::NotFound
            ),
            _ => false,
        };
        if has_exited {
            let _ = self.local.arrivals.send(Arrival::Exited(self.id)).await;
        }
    }
}
