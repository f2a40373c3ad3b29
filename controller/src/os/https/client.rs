//! The HTTP client for servers outside of the cluster.

use std::time::Duration;

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Returns the client for downloads and buckets. It trusts this machine's CAs and the `further` certificates.
pub fn client(further: Vec<CertificateDer<'static>>, connect_within: Duration) -> reqwest::ClientBuilder {
    let certificates = [tls_setup::system_authorities(), further].concat();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    let verifier = tls_setup::verifier(Trusted { certificates, roots });
    let tls =
        tls_setup::client().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    reqwest::Client::builder().tls_backend_preconfigured(tls).connect_timeout(connect_within)
}

/// A verifier that also accepts a server whose own certificate is in the list of trusted certificates. This is needed because
/// `openssl req -x509` marks a self-signed certificate as a CA, and rustls by itself rejects a CA as a server certificate.
#[derive(Debug)]
struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl tls_setup::ServerCheck for Trusted {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let (_, fields) =
            x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let seconds = now.as_secs().cast_signed();
        let validity = fields.validity();
        match self.certificates.contains(certificate) {
            true if seconds < validity.not_before.timestamp() => Err(CertificateError::NotValidYet)?,
            true if seconds > validity.not_after.timestamp() => Err(CertificateError::Expired)?,
            true => {}
            false if fields.is_ca() => Err(CertificateError::UnknownIssuer)?,
            false => {
                let algorithms = tls_setup::provider().signature_verification_algorithms.all;
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    &self.roots,
                    intermediates,
                    now,
                    algorithms,
                )?;
            }
        }
        verify_server_name(&parsed, server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_self_signed_ca_serves_only_if_it_is_trusted_valid_and_has_the_name() {
        use tls_setup::ServerCheck;
        let [own, other] = [(); 2].map(|()| {
            let mut parameters = rcgen::CertificateParams::new(["s3".to_owned()]).unwrap();
            parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        });
        let trusted =
            Trusted { certificates: vec![own.clone()], roots: tls_setup::roots(vec![own.clone()]).unwrap() };
        let cases =
            [(&own, "s3", 31), (&other, "s3", 31), (&own, "s4", 31), (&own, "s3", 0), (&own, "s3", 40)];
        let accepted = cases.map(|(certificate, name, bits)| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1 << bits));
            trusted.check(certificate, &[], &name.try_into().unwrap(), now).is_ok()
        });
        assert_eq!(accepted, [true, false, false, false, false]);
    }
}
