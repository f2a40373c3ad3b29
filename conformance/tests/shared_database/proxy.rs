//! A proxy that cuts connections in the middle of a commit: the database carries out a statement, and its answer is lost. It can also
//! lead new connections to another server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub struct Proxy {
    pub port: u16,
    cut: watch::Sender<()>,
    lost: Arc<AtomicUsize>,
    is_closed: Arc<AtomicBool>,
    database: Arc<AtomicU16>,
}

impl Proxy {
    /// Starts a proxy that forwards all connections to this port of a database.
    pub async fn before(database: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, cut, lost) =
            (listener.local_addr().unwrap().port(), watch::Sender::new(()), Arc::default());
        let (cuts, answers_lost) = (cut.clone(), Arc::clone(&lost));
        let is_closed = Arc::new(AtomicBool::new(false));
        let refuses = Arc::clone(&is_closed);
        let database = Arc::new(AtomicU16::new(database));
        let target = Arc::clone(&database);
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                if refuses.load(Ordering::Relaxed) {
                    continue;
                }
                tokio::spawn(pass(
                    client,
                    target.load(Ordering::Relaxed),
                    cuts.subscribe(),
                    Arc::clone(&answers_lost),
                ));
            }
        });
        Proxy { port, cut, lost, is_closed, database }
    }

    /// Forwards new connections to another port. Existing connections are not affected.
    pub fn lead_to(&self, database: u16) {
        self.database.store(database, Ordering::Relaxed);
    }

    /// Cuts every connection as soon as the database has answered its next statement.
    pub fn cut(&self) {
        self.cut.send_replace(());
    }

    /// While the proxy is closed, it drops every new connection at once.
    pub fn close(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Ordering::Relaxed);
    }

    /// Number of the database's answers that the proxy has discarded.
    pub fn lost(&self) -> usize {
        self.lost.load(Ordering::Relaxed)
    }
}

async fn pass(client: TcpStream, database: u16, mut cuts: watch::Receiver<()>, lost: Arc<AtomicUsize>) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", database)).await else { return };
    server.set_nodelay(true).unwrap();
    client.set_nodelay(true).unwrap();
    let ((mut requests, mut to_client), (mut answers, mut to_server)) =
        (client.into_split(), server.into_split());
    let mut asking = std::pin::pin!(copy(&mut requests, &mut to_server));
    tokio::select! {
        _ = &mut asking => return,
        _ = copy(&mut answers, &mut to_client) => return,
        cut = cuts.changed() => if cut.is_err() { return },
    }
    tokio::select! {
        _ = &mut asking => {}
        answer = answers.read_u8() => if answer.is_ok() {
            lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}
