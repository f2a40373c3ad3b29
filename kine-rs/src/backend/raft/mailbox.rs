//! Connects `raftstore` to the driver: keeps events until the driver asks for them, and opens and receives copies of the whole store.

use super::super::rowfiles::{self, Receiver, RowFiles};
use super::transfer::{Incoming, Outgoing};
use crate::batch::Record;
use crate::metrics::members::Members;
use crate::rows::{Listener, PeerRequest};
use raftstore::snapshot::{SnapshotSink, SnapshotSource};
use raftstore::{Event, Measured, Request, Socket, StateMachine};
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::mpsc;

pub struct Mailbox {
    rows: rowfiles::Options,
    files: Arc<RowFiles>,
    /// `raftstore` bounds how many there are.
    events: Mutex<Vec<Event>>,
    listener: OnceLock<Listener>,
    metrics: Arc<Members>,
    strangers: mpsc::Sender<Socket>,
}

impl Mailbox {
    pub fn new(
        rows: rowfiles::Options,
        files: Arc<RowFiles>,
        metrics: Arc<Members>,
        strangers: mpsc::Sender<Socket>,
    ) -> Self {
        Mailbox { rows, files, events: Mutex::default(), listener: OnceLock::new(), metrics, strangers }
    }

    pub fn listen(&self, listener: Listener) {
        let wake = listener.wake.clone();
        if self.listener.set(listener).is_err() {
            unreachable!("there is one driver");
        }
        // For events that came before.
        wake();
    }

    /// Records of the newest published state.
    pub fn records(&self) -> Vec<Record> {
        let listener = self.listener.get().expect("the driver listens before its first turn");
        (listener.pin)().0.records()
    }

    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut *self.events.lock().expect("no holder of the events panics"))
    }
}

impl StateMachine for Mailbox {
    fn deliver(&self, events: Vec<Event>) {
        self.events.lock().expect("no holder of the events panics").extend(events);
        if let Some(listener) = self.listener.get() {
            (listener.wake)();
        }
    }

    fn request(&self, request: Request) {
        if let Some(listener) = self.listener.get() {
            let Request { body, reply, .. } = request;
            (listener.serve)(PeerRequest { body, answer: Box::new(|answer| reply.send(answer)) });
        }
    }

    fn stranger(&self, socket: Socket) {
        // Without a place the connection ends here.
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
