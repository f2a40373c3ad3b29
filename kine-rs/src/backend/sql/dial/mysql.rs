//! Login at MySQL or MariaDB: the greeting, TLS, and the exchange with the plugins that the server names.

use super::plugins::{Exchange, Plugin};
use super::tls::Offer;
use super::wire::mysql::{
    CONNECT_ATTRS, CONNECT_WITH_DB, END, LONG_AUTH_DATA, LONG_PASSWORD, MORE_DATA, OK, PLUGIN_AUTH, REQUIRED,
    SSL, counted, packet, receive,
};
use super::wire::{Fields, Login, Stream, send, unexpected};
use crate::backend::sql::address::settings::Mysql;
use crate::backend::sql::failure::Cause;

const PROTOCOL_VERSION: u8 = 10;
/// The largest packet size that the protocol allows.
const PACKET_BYTES_MAX: u32 = 1 << 30;
const UTF8MB4_GENERAL_CI: u8 = 45;

/// Logs in and returns the stream, ready for statements. `is_local` is true if the stream is a Unix socket.
pub async fn log_in(
    mut stream: Stream,
    offer: Option<Offer<'_>>,
    login: &Login<'_>,
    options: &Mysql,
    is_local: bool,
) -> Result<Stream, Cause> {
    let Greeting { offered, nonce, plugin } = Greeting::parse(&receive(&mut stream).await?.1)?;
    let mut capabilities =
        REQUIRED | (offered & (LONG_PASSWORD | PLUGIN_AUTH | LONG_AUTH_DATA | CONNECT_ATTRS));
    if !login.database.is_empty() {
        capabilities |= CONNECT_WITH_DB;
    }
    let mut sequence = 1;
    match offer {
        Some(offer) if offered & SSL != 0 => {
            capabilities |= SSL;
            send(&mut stream, &packet(sequence, &fixed_part(capabilities))).await?;
            (stream, _) = offer.accept(stream).await?;
            sequence += 1;
        }
        Some(offer) => offer.decline()?,
        None => {}
    }
    let is_encrypted = capabilities & SSL != 0;
    // The greeting names the server's default login plugin. If the database user has another plugin, the server later asks us
    // to switch to that plugin.
    let fallback = if options.refuses_native { Plugin::CachingSha2 } else { Plugin::Native };
    let plugin = Plugin::named(&plugin, options).unwrap_or(fallback);
    let mut exchange = Exchange { plugin, nonce, password: login.password, is_encrypted, is_local };
    send(&mut stream, &packet(sequence, &response(capabilities, login, &exchange, options)?)).await?;
    loop {
        let (sequence, payload) = receive(&mut stream).await?;
        let answer = match payload.split_first() {
            Some((&OK, _)) => return Ok(stream),
            Some((&END, switch)) => {
                let mut fields = Fields(switch);
                exchange.plugin = Plugin::named(fields.text(), options)?;
                exchange.nonce = fields.0.to_vec();
                Some(exchange.begin())
            }
            Some((&MORE_DATA, data)) => exchange.go_on(data)?,
            _ => return Err(unexpected()),
        };
        if let Some(answer) = answer {
            send(&mut stream, &packet(sequence.wrapping_add(1), &answer)).await?;
        }
    }
}

struct Greeting {
    /// The server's capabilities.
    offered: u32,
    nonce: Vec<u8>,
    plugin: Vec<u8>,
}

impl Greeting {
    fn parse(payload: &[u8]) -> Result<Greeting, Cause> {
        let mut fields = Fields(payload);
        if fields.array()? != [PROTOCOL_VERSION] {
            return Err(unexpected());
        }
        let (_version, _id) = (fields.text(), fields.bytes(4)?);
        let mut nonce = fields.bytes(8)?.to_vec();
        let [_, first, second, _charset, _, _, third, fourth, nonce_length] = fields.array()?;
        let _reserved = fields.bytes(10)?;
        nonce.extend(fields.bytes(usize::from(nonce_length).saturating_sub(8).max(13))?);
        let offered = u32::from_le_bytes([first, second, third, fourth]);
        Ok(Greeting { offered, nonce, plugin: fields.text().to_vec() })
    }
}

/// The fixed beginning of the handshake response. If only this part is sent, it is a request for TLS.
fn fixed_part(capabilities: u32) -> Vec<u8> {
    [&capabilities.to_le_bytes()[..], &PACKET_BYTES_MAX.to_le_bytes(), &[UTF8MB4_GENERAL_CI], &[0; 23]]
        .concat()
}

fn response(
    capabilities: u32,
    login: &Login<'_>,
    exchange: &Exchange<'_>,
    options: &Mysql,
) -> Result<Vec<u8>, Cause> {
    let (mut response, proof) = (fixed_part(capabilities), counted(&exchange.begin()));
    if capabilities & LONG_AUTH_DATA == 0 && usize::from(proof[0]) + 1 != proof.len() {
        return Err(Cause::refused("the password is longer than the server accepts"));
    }
    response.extend(login.user.bytes().chain([0]));
    response.extend(proof);
    for (capability, text) in [(CONNECT_WITH_DB, login.database), (PLUGIN_AUTH, exchange.plugin.name())] {
        if capabilities & capability != 0 {
            response.extend(text.bytes().chain([0]));
        }
    }
    if capabilities & CONNECT_ATTRS != 0 {
        let given = options.attributes.iter().flat_map(|(name, value)| [name.as_str(), value]);
        let texts = ["_client_name", "kine-rs"].into_iter().chain(given);
        response.extend(counted(&texts.flat_map(|text| counted(text.as_bytes())).collect::<Vec<u8>>()));
    }
    Ok(response)
}
