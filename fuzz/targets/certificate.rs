//! Fuzzes the certificate of a database server or of a member, together with one more certificate of its chain. Nothing may
//! panic, and a certificate may be accepted only if the trusted CA has signed its content, directly or through the chain.

#![no_main]

use std::sync::{Arc, LazyLock};

use kine_rs::backend::fuzzing::accepts;
use libfuzzer_sys::fuzz_target;
use raftstore::Authorities;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::parse_x509_certificate;

static PKI: LazyLock<Pki> = LazyLock::new(Pki::new);

struct Pki {
    /// The certificates that may be accepted. The first is the root CA.
    valid: Vec<CertificateDer<'static>>,
    of_members: Authorities,
    inputs: Vec<Vec<u8>>,
}

fuzz_target!(init: fuzz::write_all(PKI.inputs.clone()), |data: &[u8]| {
    let (own, next) = fuzz::split(data);
    let (own, chain, now) = (CertificateDer::from(own), [CertificateDer::from(next)], UnixTime::now());
    raftstore::common_name(&own);
    let is_member = PKI.of_members.check_server(&own, &chain, &ServerName::try_from("db").expect("a name"), now).is_ok();
    if accepts(&PKI.valid[0], &own, &chain, now) || is_member {
        assert!(PKI.valid.iter().any(|valid| content(valid) == content(&own)));
    }
});

fn content(der: &[u8]) -> Vec<u8> {
    parse_x509_certificate(der).expect("it was accepted").1.tbs_certificate.as_ref().to_vec()
}

impl Pki {
    /// Keys and signatures are the same in every run, so inputs keep their meaning.
    fn new() -> Pki {
        const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        let make = |number: u8, is_ca, issuer: Option<&CertifiedIssuer<'_, KeyPair>>| {
            let key = KeyPair::from_pkcs8_der_and_sign_algo(
                &[PKCS8_PREFIX, &[number; 32]].concat().into(),
                &PKCS_ED25519,
            )
            .expect("a key");
            let mut params = CertificateParams::new(["db".to_owned()]).expect("a name");
            params.distinguished_name.push(DnType::CommonName, number.to_string());
            params.is_ca = is_ca;
            match issuer {
                Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).expect("a certificate"),
                None => CertifiedIssuer::self_signed(params, key).expect("a certificate"),
            }
        };
        let ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = make(1, ca, None);
        let (middle, leaf) = (make(2, ca, Some(&root)), make(3, IsCa::ExplicitNoCa, Some(&root)));
        let (below, of_leaf, foreign) =
            (make(4, ca, Some(&middle)), make(5, ca, Some(&leaf)), make(6, ca, None));
        assert!(accepts(root.der(), below.der(), &[middle.der().clone()], UnixTime::now()));
        let dir = fuzz::directory();
        std::fs::write(dir.path().join("ca"), root.pem()).expect("room for a file");
        let chains =
            [(&leaf, &root), (&middle, &root), (&below, &middle), (&of_leaf, &leaf), (&foreign, &foreign)];
        Pki {
            valid: [&root, &middle, &leaf, &below].map(|valid| valid.der().clone()).into(),
            of_members: Authorities::load(&dir.path().join("ca"), None, &Arc::new(tls_setup::provider()))
                .expect("a CA"),
            inputs: chains.map(|(own, next)| fuzz::join(own.der(), next.der())).into(),
        }
    }
}
