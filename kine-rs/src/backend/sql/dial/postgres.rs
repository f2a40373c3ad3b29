//! Logs in to PostgreSQL: negotiates TLS, sends the endpoint's settings, and authenticates with the method that the server asks
//! for, if the endpoint allows that method.

use super::tls::{Offer, certificate_hash};
use super::wire::postgres::{message, read, untagged};
use super::wire::{Fields, Login, Stream, send, unexpected};
use crate::backend::sql::address::settings::{ChannelBinding, Postgres};
use crate::backend::sql::failure::Cause;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use tokio::io::AsyncReadExt;

const TLS_REQUEST: u32 = 80_877_103;
/// Codes of the authentication messages that the server sends during a login.
const ACCEPTED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

/// Logs in. Returns the stream, ready for statements, and the process id that the server reports for the session.
pub async fn log_in(
    socket: Stream,
    offer: Option<Offer<'_>>,
    login: &Login<'_>,
    options: &Postgres,
) -> Result<(Stream, Option<u32>), Cause> {
    let (mut stream, certificate) = encrypt(socket, offer).await?;
    let mut startup = [3u16.to_be_bytes(), options.minor_version.to_be_bytes()].concat();
    let settings = options.startup.iter().map(|(name, value)| [name.as_str(), value]);
    for text in [["user", login.user], ["database", login.database]].into_iter().chain(settings).flatten() {
        startup.extend(text.bytes().chain([0]));
    }
    startup.push(0);
    send(&mut stream, &untagged(&startup)).await?;
    authenticate(&mut stream, login, options, certificate.as_deref()).await?;
    let mut process = None;
    loop {
        match read(&mut stream).await? {
            (b'K', body) => process = Some(u32::from_be_bytes(Fields(&body).array()?)),
            (b'Z', _) => return Ok((stream, process)),
            _ => {}
        }
    }
}

/// Returns the stream, and the server's certificate if the stream uses TLS.
async fn encrypt(mut socket: Stream, offer: Option<Offer<'_>>) -> Result<(Stream, Option<Vec<u8>>), Cause> {
    let Some(offer) = offer else { return Ok((socket, None)) };
    if !offer.connector.is_direct {
        send(&mut socket, &untagged(&TLS_REQUEST.to_be_bytes())).await?;
        match socket.read_u8().await? {
            b'S' => {}
            b'N' => return offer.decline().map(|()| (socket, None)),
            // The error's text is not shown, because nothing proves yet that it comes from the real server.
            b'E' => return Err(Cause::outage("the server cannot start a session now")),
            _ => return Err(unexpected()),
        }
    }
    let (stream, certificate) = offer.accept(socket).await?;
    Ok((stream, Some(certificate)))
}

async fn authenticate(
    stream: &mut Stream,
    login: &Login<'_>,
    options: &Postgres,
    certificate: Option<&[u8]>,
) -> Result<(), Cause> {
    let (step, data) = next_step(stream).await?;
    let method = match step {
        ACCEPTED => "none",
        CLEARTEXT => "password",
        MD5 => "md5",
        SASL => "scram-sha-256",
        _ => return Err(no_method()),
    };
    if !options.methods.contains(&method) {
        return Err(Cause::refused(format!(
            "the server's authentication method is {method}, which require_auth forbids"
        )));
    }
    if step != SASL && options.channel_binding == ChannelBinding::Require {
        return Err(no_binding());
    }
    if step != ACCEPTED && login.password.is_empty() {
        let reason =
            "the server requires a password, but no password is configured; check the user and the password";
        // pg_hba.conf can specify different methods for connections with and without TLS.
        return Err(Cause { depends_on_tls: true, ..Cause::refused(reason) });
    }
    let answer = |text: &[u8]| message(b'p', &[text, &[0]].concat());
    match step {
        CLEARTEXT => send(stream, &answer(login.password)).await?,
        MD5 => {
            let hash = md5_hash(login.user.as_bytes(), login.password, Fields(&data).array()?);
            send(stream, &answer(hash.as_bytes())).await?;
        }
        SASL => {
            let (mechanism, binding) = choose_binding(&data, options.channel_binding, certificate)?;
            scram(stream, mechanism, ScramSha256::new(login.password, binding)).await?;
        }
        _ => return Ok(()),
    }
    expect_step(stream, ACCEPTED).await.map(drop)
}

fn choose_binding(
    mechanisms: &[u8],
    wish: ChannelBinding,
    certificate: Option<&[u8]>,
) -> Result<(&'static str, sasl::ChannelBinding), Cause> {
    let offers = |name: &str| mechanisms.split(|byte| *byte == 0).any(|offered| offered == name.as_bytes());
    match certificate.filter(|_| wish != ChannelBinding::Disable).and_then(certificate_hash) {
        Some(hash) if offers(SCRAM_SHA_256_PLUS) => {
            Ok((SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash)))
        }
        _ if !offers(SCRAM_SHA_256) => Err(no_method()),
        _ if wish == ChannelBinding::Require => Err(no_binding()),
        // Tell the server that we support channel binding. The server can then notice if an attacker has removed channel binding
        // from the methods that the server offered.
        Some(_) => Ok((SCRAM_SHA_256, sasl::ChannelBinding::unrequested())),
        None => Ok((SCRAM_SHA_256, sasl::ChannelBinding::unsupported())),
    }
}

async fn scram(stream: &mut Stream, mechanism: &str, mut scram: ScramSha256) -> Result<(), Cause> {
    let failed = |error| Cause::refused(format!("the login with SCRAM failed: {error}"));
    let length = (scram.message().len() as u32).to_be_bytes();
    send(stream, &message(b'p', &[mechanism.as_bytes(), &[0], &length, scram.message()].concat())).await?;
    scram.update(&expect_step(stream, SASL_CONTINUE).await?).map_err(failed)?;
    send(stream, &message(b'p', scram.message())).await?;
    scram.finish(&expect_step(stream, SASL_FINAL).await?).map_err(failed)
}

async fn next_step(stream: &mut Stream) -> Result<(u32, Vec<u8>), Cause> {
    match read(stream).await? {
        (b'R', body) => {
            let mut fields = Fields(&body);
            Ok((u32::from_be_bytes(fields.array()?), fields.0.to_vec()))
        }
        (b'v', _) => Err(Cause::refused("the server's protocol is older than min_protocol_version")),
        _ => Err(unexpected()),
    }
}

async fn expect_step(stream: &mut Stream, expected: u32) -> Result<Vec<u8>, Cause> {
    let (step, data) = next_step(stream).await?;
    if step == expected { Ok(data) } else { Err(unexpected()) }
}

fn no_method() -> Cause {
    Cause::refused(
        "the server requires a login with Kerberos or OAuth, which is not supported; allow a password or a certificate in pg_hba.conf",
    )
}

fn no_binding() -> Cause {
    Cause::refused(
        "channel_binding=require needs TLS, a login with scram-sha-256, and a server that supports channel binding",
    )
}
