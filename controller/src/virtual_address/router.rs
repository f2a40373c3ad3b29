//! Runs one virtual router: passes packets and timer events to `election`, and carries out the steps that `election` returns.
//!
//! Invariant: the addresses are released whenever the router ends: on an error, when the link goes down, or when it is dropped.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};
use worker::status::problems::{Reporter, Severity};

use super::election::{Election, Heard, LEAVING, MISSED_MAX, NOT_READY, READY, Step};
use super::interface::Interface;
use super::link::Link;
use super::packet::Advertisement;
use super::{Holder, Holders};
use crate::config::VirtualRouter;
use crate::plan::joined;

const OPEN_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// After this machine claims the addresses, it announces them to the neighbours this many times, because a packet may be lost.
const ANNOUNCEMENTS: u32 = 5;
/// The minimum time between two claims, so that a flood of packets causes no flood of answers.
const CLAIMS_APART: Duration = Duration::from_millis(100);
/// A member with different settings is reported as a problem for this long after its last packet.
const MISMATCH_SHOWN_FOR: Duration = Duration::from_secs(300);

struct Router<'a> {
    settings: &'a VirtualRouter,
    link: Link,
    election: Election,
    advertisement: Advertisement,
    /// The time at which this machine last claimed the addresses. `None` while it does not hold them.
    claimed: Option<Instant>,
    announcements_left: u32,
}

/// `own` is this controller's `spec.api.address`.
pub async fn run(
    settings: VirtualRouter,
    own: IpAddr,
    mut is_ready: watch::Receiver<bool>,
    holders: Holders,
) -> Infallible {
    let problem = Reporter::new(format!("virtual address {}", joined(&settings.addresses)));
    loop {
        let Err(error) = match Router::open(&settings, own) {
            Ok(mut router) => {
                problem.resolve();
                router.run(&mut is_ready, &problem, &holders).await
            }
            Err(error) => Err(error),
        };
        holders.set(&settings.addresses, None);
        let remedy = match error.kind() {
            io::ErrorKind::PermissionDenied => "run k0s as root".to_owned(),
            _ => format!("check the network, and the settings in {}", settings.field),
        };
        problem.report(
            Severity::Error,
            format!("this controller cannot hold the virtual address: {error}"),
            remedy,
        );
        sleep(OPEN_AGAIN_AFTER).await;
    }
}

fn check_running(interface: Interface) -> io::Result<Interface> {
    match interface.is_running {
        true => Ok(interface),
        false => Err(io::Error::other(format!("the interface {} is down", interface.name))),
    }
}

impl<'a> Router<'a> {
    fn open(settings: &'a VirtualRouter, own: IpAddr) -> io::Result<Router<'a>> {
        let interface = check_running(Interface::find(&settings.interface, settings.is_ipv6(), own)?)?;
        let link = Link::open(settings, interface)?;
        // Remove leftover addresses. A keepalived that was killed leaves them on the interface forever.
        settings.addresses.iter().try_for_each(|address| link.interface.remove(*address))?;
        let advertisement = Advertisement {
            router: settings.id,
            priority: NOT_READY,
            interval: settings.interval,
            addresses: settings.addresses.iter().map(|address| address.address()).collect(),
            password: (!settings.is_ipv6()).then(|| Advertisement::password_of(settings.password.reveal())),
        };
        let election = Election::new(link.source, settings.interval, NOT_READY, Instant::now());
        Ok(Router { settings, link, election, advertisement, claimed: None, announcements_left: 0 })
    }

    async fn run(
        &mut self,
        is_ready: &mut watch::Receiver<bool>,
        problem: &Reporter,
        holders: &Holders,
    ) -> io::Result<Infallible> {
        let mut last_mismatch = None;
        let mut last_heard = None;
        loop {
            self.election.priority = if *is_ready.borrow_and_update() { READY } else { NOT_READY };
            let step = tokio::select! {
                () = sleep_until(self.election.due.into()) => self.election.on_time(Instant::now()),
                Ok(()) = is_ready.changed() => Step::Wait,
                received = self.link.receive() => {
                    let Some((source, theirs)) = received?.filter(|(_, theirs)| theirs.router == self.settings.id) else { continue };
                    if let Some(field) = self.advertisement.mismatch(&theirs) {
                        if last_mismatch.replace(Instant::now()).is_none() {
                            let message = format!("{source} is ignored, because it uses the virtualRouterID {} with a different value of {field}", theirs.router);
                            let remedy = "give all controllers the same settings, and give each cluster on this network its own virtualRouterID";
                            problem.report(Severity::Warning, message, remedy);
                        }
                        continue;
                    }
                    last_heard = (theirs.priority != LEAVING).then_some(source);
                    let heard = Heard { source, priority: theirs.priority, interval: theirs.interval };
                    self.election.on_advertisement(heard, Instant::now())
                }
            };
            if last_mismatch.take_if(|last| last.elapsed() > MISMATCH_SHOWN_FOR).is_some() {
                problem.resolve();
            }
            self.take(step)?;
            let source = self.claimed.map(|_| self.link.source).or(last_heard);
            holders.set(
                &self.settings.addresses,
                source.map(|source| Holder { source, is_own: self.claimed.is_some() }),
            );
        }
    }

    fn take(&mut self, step: Step) -> io::Result<()> {
        match step {
            Step::Wait => Ok(()),
            Step::Claim if self.claimed.is_some_and(|last| last.elapsed() < CLAIMS_APART) => Ok(()),
            Step::Claim => {
                self.announcements_left = ANNOUNCEMENTS;
                let is_new = self.claimed.replace(Instant::now()).is_none();
                self.advertise()?;
                if is_new {
                    tracing::info!(
                        "this controller holds the virtual address {}",
                        joined(&self.settings.addresses)
                    );
                }
                Ok(())
            }
            Step::Advertise => self.advertise(),
            Step::Reply => self.send(),
            Step::Release => self.release(),
        }
    }

    fn advertise(&mut self) -> io::Result<()> {
        self.link.interface = check_running(self.link.interface.refreshed()?)?;
        self.link.interface.remove_if_first(&self.settings.addresses)?;
        for address in &self.settings.addresses {
            self.link.interface.add(*address, MISSED_MAX * self.settings.interval)?;
        }
        self.send()?;
        if self.announcements_left > 0 {
            self.announcements_left -= 1;
            self.advertisement.addresses.iter().try_for_each(|address| self.link.announce(*address))?;
        }
        Ok(())
    }

    fn send(&mut self) -> io::Result<()> {
        self.advertisement.priority = self.election.priority;
        match self.link.send(&self.advertisement) {
            // Ignore a full send queue. Packets for peers that are down can fill it.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }

    fn release(&mut self) -> io::Result<()> {
        if self.claimed.take().is_none() {
            return Ok(());
        }
        tracing::info!("this controller releases the virtual address {}", joined(&self.settings.addresses));
        self.settings.addresses.iter().try_for_each(|address| self.link.interface.remove(*address))
    }
}

impl Drop for Router<'_> {
    fn drop(&mut self) {
        if self.claimed.is_some() {
            // If these calls fail, the addresses expire by themselves, and the other controllers notice that advertisements have stopped.
            self.release().ok();
            self.advertisement.priority = LEAVING;
            self.link.send(&self.advertisement).ok();
        }
    }
}
