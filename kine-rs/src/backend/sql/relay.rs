//! Hands a connection that `dial` has made to sqlx.
//!
//! sqlx runs the statements, but it cannot use an existing socket, and its own TLS and logins refuse many servers that kine
//! accepts. So for each connection a task listens on a Unix socket that only this process may use, and sqlx connects to that
//! socket. The task dials the database, answers sqlx's login with the result, and then copies bytes in both directions without
//! parsing them. The task runs on the runtime of the code that uses the connection, and ends when either side closes.

use super::address::settings::Protocol;
use super::address::{Address, Login};
use super::dial::wire::{Stream, mysql, postgres};
use super::dial::{self, CONNECT_MAX};
use super::failure::{Cause, Failure};
use sqlx::ConnectOptions;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Bytes that are copied at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// Time limit for the server to accept a chunk. sqlx gives up much earlier, so this limit only makes sure that the task
/// ends.
const STALL_MAX: Duration = Duration::from_secs(60);
/// A dummy port number, which sqlx makes part of the name of a PostgreSQL socket.
const PORT: u16 = 5432;

impl Address {
    /// Returns options with which sqlx can make one connection. If dialing fails, sqlx's error contains the reason.
    pub(super) fn login(&self) -> Result<Login, Failure> {
        start(self, self.database(), CONNECT_MAX).map(|(login, _)| login)
    }
}

/// Starts the task for one connection. `max` is the time limit for the login. If dialing fails, the returned channel receives
/// the failure before sqlx gets its error.
pub fn start(
    address: &Address,
    database: &str,
    max: Duration,
) -> Result<(Login, oneshot::Receiver<Failure>), Failure> {
    // The leading zero byte makes this an abstract socket, which needs no directory.
    let name = format!("\0kine-sql-{:032x}", rand::random::<u128>());
    let (login, path) = match address.settings().protocol {
        Protocol::Postgres(_) => {
            let options = PgConnectOptions::new_without_pgpass()
                .socket(&name)
                .port(PORT)
                .ssl_mode(PgSslMode::Disable)
                .disable_statement_logging();
            let kind = if address.is_pooled() { Login::Pooled } else { Login::Postgres };
            (kind(Box::new(options)), format!("{name}/.s.PGSQL.{PORT}"))
        }
        Protocol::Mysql(_) => {
            let options = MySqlConnectOptions::new()
                .socket(&name)
                .ssl_mode(MySqlSslMode::Disabled)
                .pipes_as_concat(false)
                .no_engine_substitution(false)
                .timezone(None)
                .set_names(false)
                .disable_statement_logging();
            (Login::Mysql(Box::new(options)), name)
        }
    };
    let listener = UnixListener::bind(path).map_err(|error| Cause::from(error).at(address))?;
    let (address, database) = (address.clone(), database.to_owned());
    let (report, failed) = oneshot::channel();
    tokio::spawn(async move {
        if let Err(Cause { reason, .. }) = serve(listener, &address, &database, max, report).await {
            tracing::debug!("{address}: a connection has ended: {reason}");
        }
    });
    Ok((login, failed))
}

async fn serve(
    listener: UnixListener,
    address: &Address,
    database: &str,
    max: Duration,
    report: oneshot::Sender<Failure>,
) -> Result<(), Cause> {
    let is_postgres = matches!(address.settings().protocol, Protocol::Postgres(_));
    let mut client = timeout(CONNECT_MAX, accept(listener)).await.map_err(io::Error::from)??;
    // Read sqlx's login message and ignore it.
    if is_postgres {
        postgres::read_body(&mut client).await?;
    } else {
        client.write_all(&mysql_greeting()).await?;
        mysql::read(&mut client).await?;
    }
    let dialed = tokio::select! {
        dialed = dial::dial(address, database, max) => dialed,
        // sqlx sends nothing until its login is answered, so this read ends only if sqlx's caller has cancelled the login.
        _ = client.read_u8() => return Ok(()),
    };
    let reason = dialed.as_ref().err().map(|cause| cause.reason.as_str());
    let answer = if is_postgres { answer_postgres(reason) } else { answer_mysql(reason) };
    let server = dialed.map_err(|cause| report.send(cause.at(address)));
    client.write_all(&answer).await?;
    match server {
        Ok(server) => Ok(copy_both(client, server).await?),
        Err(_) => Ok(()),
    }
}

/// Accepts a connection from this process only. Any process on the machine can connect to an abstract socket, and other
/// processes must not get our logged-in connection to the database.
async fn accept(listener: UnixListener) -> io::Result<UnixStream> {
    loop {
        let (client, _) = listener.accept().await?;
        if client.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok()) == Some(std::process::id()) {
            return Ok(client);
        }
    }
}

fn answer_postgres(error: Option<&str>) -> Vec<u8> {
    match error {
        None => [postgres::message(b'R', &[0; 4]), postgres::message(b'Z', b"I")].concat(),
        Some(reason) => postgres::message(b'E', format!("SFATAL\0VFATAL\0C08006\0M{reason}\0\0").as_bytes()),
    }
}

/// Builds the server's greeting for sqlx. It offers the same capabilities that `dial` requests from the real server.
fn mysql_greeting() -> Vec<u8> {
    let capabilities = mysql::REQUIRED.to_le_bytes();
    // The greeting's fields: protocol and server version; connection id and nonce; character set and status; reserved bytes and
    // the rest of the nonce.
    let greeting =
        [b"\x0a8.0.0\0", &[0; 13][..], &capabilities[..2], &[0, 0, 0], &capabilities[2..], &[0; 24]].concat();
    mysql::packet(0, &greeting)
}

fn answer_mysql(error: Option<&str>) -> Vec<u8> {
    const CANNOT_CONNECT: u16 = 2003;
    let payload = match error {
        None => vec![mysql::OK, 0, 0, 2, 0, 0, 0],
        Some(reason) => {
            [&[mysql::ERROR][..], &CANNOT_CONNECT.to_le_bytes(), b"#HY000", reason.as_bytes()].concat()
        }
    };
    mysql::packet(2, &payload)
}

async fn copy_both(mut client: UnixStream, server: Stream) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let requests = async {
        let copied = copy(&mut from_client, &mut to_server, STALL_MAX).await;
        if copied.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::TimedOut) {
            // Discard the rest of the request. A server that refuses a request sends the reason and closes the connection, but sqlx
            // reads that reply only after it has written the whole request.
            tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await?;
        }
        copied
    };
    let answers = async {
        let copied = copy(&mut from_server, &mut to_client, Duration::MAX).await;
        if let Err(error) = to_client.shutdown().await.and(copied) {
            tracing::debug!("a connection to the database has broken: {error}");
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = requests => ended,
        never = answers => never,
    }
}

async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    stall_max: Duration,
) -> io::Result<()> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    while from.read_buf(&mut chunk).await? > 0 {
        let write = async {
            to.write_all(&chunk).await?;
            to.flush().await
        };
        timeout(stall_max, write).await??;
        chunk.clear();
    }
    Ok(())
}
