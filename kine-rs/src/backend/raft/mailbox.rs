//! Connects `raftstore` to the driver: keeps events until the driver asks for them, and sends and receives copies of the whole
//! store.

use super::pulse::{Pings, Pulse};
use super::rowfiles::{self, Receiver, RowFiles};
use super::transfer::{Incoming, Outgoing};
use crate::backend::interface::{Listener, PeerRequest};
use crate::batch::Record;
use crate::metrics::members::Members;
use raftstore::snapshot::{SnapshotSink, SnapshotSource};
use raftstore::{Event, Measured, Request, Socket, StateMachine};
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::mpsc;

pub struct Mailbox {
    rows: rowfiles::Options,
    files: Arc<RowFiles>,
    /// Events that wait for the driver. `raftstore` limits their number.
    events: Mutex<Vec<Event>>,
    listener: OnceLock<Listener>,
    metrics: Arc<Members>,
    strangers: mpsc::Sender<Socket>,
    pub pulse: Pulse,
    pings: Pings,
}

impl Mailbox {
    pub fn new(
        rows: rowfiles::Options,
        files: Arc<RowFiles>,
        metrics: Arc<Members>,
        strangers: mpsc::Sender<Socket>,
    ) -> Self {
        let (events, listener, pulse, pings) = Default::default();
        Mailbox { rows, files, events, listener, metrics, strangers, pulse, pings }
    }

    pub fn listen(&self, listener: Listener) {
        let wake = listener.wake.clone();
        if self.listener.set(listener).is_err() {
            unreachable!("there is one driver");
        }
        // Wake the driver for any events that arrived before it began to listen.
        wake();
    }

    /// Records of the newest published state.
    pub fn records(&self) -> Vec<Record> {
        let listener = self.listener.get().expect("the driver listens before its first turn");
        (listener.pin)().0.records()
    }

    pub fn wake(&self) {
        if let Some(listener) = self.listener.get() {
            (listener.wake)();
        }
    }

    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut *self.events.lock().expect("no holder of the events panics"))
    }
}

impl StateMachine for Mailbox {
    fn deliver(&self, mut events: Vec<Event>) {
        // Answer a read here if the state that it needs is already published, because the driver may be busy with later batches or
        // waiting for the disk.
        if let Some(listener) = self.listener.get()
            && let Some(&Event::Readable { ticket, index }) = events.last()
            && index <= (listener.published)()
        {
            (listener.readable)(ticket.0);
            events.pop();
            if events.is_empty() {
                return;
            }
        }
        self.events.lock().expect("no holder of the events panics").extend(events);
        self.wake();
    }

    fn request(&self, request: Request) {
        if let Some(listener) = self.listener.get() {
            let Request { body, reply, .. } = request;
            (listener.serve)(PeerRequest { body, answer: Box::new(|answer| reply.send(answer)) });
        }
    }

    fn works(&self) -> bool {
        let Some(listener) = self.listener.get() else { return true };
        let drives = self.pulse.works(|| (listener.wake)());
        self.pings.are_answered(|ping| (listener.serve)(ping)) && drives
    }

    fn stranger(&self, socket: Socket) {
        // If the queue is full, the connection is dropped.
        drop(self.strangers.try_send(socket));
    }

    fn observe(&self, measured: Measured) {
        self.metrics.observe(measured);
    }

    fn open_snapshot(&self) -> io::Result<Box<dyn SnapshotSource>> {
        let listener = self.listener.get().ok_or_else(|| io::Error::other("the store is still starting"))?;
        let (view, pin) = (listener.pin)();
        Ok(Box::new(Outgoing::new(view, pin, self.files.clone())))
    }

    fn receive_snapshot(&self) -> io::Result<Box<dyn SnapshotSink>> {
        Receiver::begin(&self.rows, rowfiles::WriteSpeed::Gentle)
            .map(|receiver| Box::new(Incoming::new(receiver)) as _)
            .map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::ReadTicket;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[test]
    fn a_read_passes_the_driver_only_if_its_entry_is_published() {
        let rows = rowfiles::Options::beside("unused".as_ref(), false);
        let mailbox = Mailbox::new(rows, Arc::default(), Arc::default(), mpsc::channel(1).0);
        let answered = Arc::<AtomicU64>::default();
        let answer = answered.clone();
        mailbox.listen(Listener {
            wake: Arc::new(|| ()),
            readable: Arc::new(move |number| answer.store(number, Ordering::Relaxed)),
            published: Arc::new(|| 7),
            pin: Arc::new(|| unreachable!()),
            serve: Arc::new(|_| unreachable!()),
            is_stopping: Arc::new(|| false),
        });
        let read = |ticket, index| {
            let later = Event::Membership { index: 8, membership: Arc::default() };
            mailbox.deliver(vec![later, Event::Readable { ticket: ReadTicket(ticket), index }]);
            (answered.load(Ordering::Relaxed), mailbox.take().len())
        };
        assert_eq!(read(1, 7), (1, 1));
        assert_eq!(read(2, 8), (1, 2));
    }
}
