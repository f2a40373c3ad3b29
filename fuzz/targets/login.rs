//! Fuzzes everything that a PostgreSQL or MySQL server sends until a session is set up. Nothing may panic, and a server must never
//! be treated as authenticated unless it knows the password.

#![no_main]

use kine_rs::backend::fuzzing::log_in;
use libfuzzer_sys::fuzz_target;

const POSTGRES: &str = "postgres://kine@db/kine";
const MYSQL: &str = "mysql://kine@tcp(db)/kine?allowCleartextPasswords=true";

fuzz_target!(init: fuzz::write_all([of_postgres(), of_mysql()].concat()), |data: &[u8]| {
    log_in(POSTGRES, data);
    log_in(MYSQL, data);
    assert!(!log_in("postgres://kine@db/kine?require_auth=scram-sha-256", data));
    assert!(!log_in("postgres://kine@db/kine?channel_binding=require", data));
});

fn of_postgres() -> Vec<Vec<u8>> {
    let message = |tag: u8, body: &[u8]| [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat();
    let step = |number: u8, data: &[u8]| message(b'R', &[&[0, 0, 0, number], data].concat());
    let facts = ["150000", "f", "off", "public", "public", "7"]
        .map(|text| [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat());
    let (row, ready) = (message(b'D', &[vec![0, 6], facts.concat()].concat()), message(b'Z', b"I"));
    let session = [step(0, b""), message(b'K', &[0; 8]), ready.clone(), row, ready.repeat(2)].concat();
    assert!(log_in(POSTGRES, &session));
    let scram = [step(10, b"SCRAM-SHA-256\0\0"), step(11, b"r=a,s=AAAA,i=1"), step(12, b"v=AAAA")].concat();
    [Vec::new(), step(3, b""), step(5, b"salt"), scram, message(b'E', b"C28P01\0Mno\0\0")]
        .map(|login| [login, session.clone()].concat())
        .into()
}

fn of_mysql() -> Vec<Vec<u8>> {
    let packets = |payloads: &[&[u8]]| -> Vec<u8> {
        payloads
            .iter()
            .flat_map(|payload| [&(payload.len() as u32).to_le_bytes(), *payload].concat())
            .collect()
    };
    let greeting =
        packets(&[&[&b"\x0a8.4.0\0"[..], &[0xff; 20], &[21], &[1; 23], b"caching_sha2_password\0"].concat()]);
    let (ok, end): (&[u8], &[u8]) = (b"\0", b"\xfe");
    let session =
        packets(&[ok, ok, ok, b"\x02", end, b"\x07version\x058.4.0", b"\x07log_bin\x02ON", end, ok, ok]);
    assert!(log_in(MYSQL, &[&greeting[..], &session].concat()));
    let key = format!(
        "\x01{}",
        rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).expect("a key").public_key_pem()
    );
    let switches = ["mysql_native_password", "sha256_password", "mysql_clear_password", "client_ed25519"]
        .map(|plugin| packets(&[&[end, plugin.as_bytes(), &[0], &[7; 32]].concat()]));
    let others = [
        packets(&[b"\x01\x03"]),
        packets(&[b"\x01\x04", key.as_bytes()]),
        packets(&[b"\xff\x15\x04#28000no"]),
    ];
    switches.iter().chain(&others).map(|login| [&greeting[..], login, &session].concat()).collect()
}
