//! The certificates of a running node: issued at its start, renewed while it runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use time::OffsetDateTime;
use tokio::time::Instant;
use worker::host::causes::with_causes;
use worker::host::files::{self, Access};
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use crate::operation::rotation_record::RotationRecord;
use crate::os::blocking::blocking;
use crate::os::fault;
use crate::pki::authorities::Signers;
use crate::pki::certificate::Authority;
use crate::pki::journal::Journal;
use crate::pki::succession::{Key, first_flaw};
use crate::pki::{Authorities, Issued, PeerRequest, PkiError, Request, leaves, renewal};
use crate::plan;

pub struct Certificates {
    source: Arc<Source>,
    issued: Issued,
    checked: Instant,
    renewal: Reporter,
    ca: Reporter,
    ca_files: Reporter,
}

struct Source {
    paths: Paths,
    request: Request,
    /// The CAs as last loaded. A CA that the user replaces by hand takes effect at the next start, when all components read it.
    signers: Signers,
}

/// One stage of a rotation on this controller.
pub struct Change {
    pub record: RotationRecord,
    /// The certificates that these CAs have signed get new private keys.
    pub new_leaves: BTreeSet<Key>,
}

impl Source {
    fn issue(
        authorities: &Authorities,
        paths: Paths,
        request: Request,
    ) -> Result<(Arc<Source>, Issued), PkiError> {
        let directory = paths.pki_dir();
        let now = OffsetDateTime::now_utc();
        Journal::complete(&directory)?;
        let signers = authorities.establish(&directory, &request, now)?;
        let issued = leaves::issue(&directory, &signers, &request, now)?;
        let first = signers
            .cluster
            .pem
            .certificate
            .split_inclusive("-----END CERTIFICATE-----")
            .next()
            .unwrap_or_default();
        files::ensure(
            &plan::signing_certificate(&paths),
            format!("{first}\n").as_bytes(),
            Access::new(0o644),
        )?;
        Ok((Arc::new(Source { paths, request, signers }), issued))
    }
}

impl Certificates {
    pub async fn issue(
        authorities: Authorities,
        paths: Paths,
        request: Request,
    ) -> Result<Certificates, PkiError> {
        let (source, issued) = blocking(move || Source::issue(&authorities, paths, request)).await?;
        let renewal = Reporter::new("certificates");
        let ca = Reporter::new("CA");
        let ca_files = Reporter::new("CA files");
        let certificates = Certificates { source, issued, checked: Instant::now(), renewal, ca, ca_files };
        // Check the CA files now, and not at the first renewal check. An unsuitable CA can keep the API server from becoming ready.
        certificates.examine_ca_files();
        Ok(certificates)
    }

    pub async fn change(&mut self, Change { record, new_leaves }: Change) -> Result<(), String> {
        let paths = self.source.paths.clone();
        let request = self.source.request.clone();
        let change = move || {
            record.apply(&paths.pki_dir())?;
            fault::step(format_args!("{:?}: issue the certificates", record.phase.stage()))?;
            let (source, issued) = Source::issue(&Authorities::Create, paths, request)?;
            fault::step(format_args!("{:?}: replace the keys of the certificates", record.phase.stage()))?;
            leaves::replace_keys(&source.paths.pki_dir(), &source.signers, &source.request, &new_leaves)?;
            Ok::<_, tower::BoxError>((source, issued))
        };
        (self.source, self.issued) = blocking(change).await.map_err(|error| with_causes(&*error))?;
        Ok(())
    }

    /// Called after a move of the datastore. Starts issuing the raft member's certificate if `peer` is set, and otherwise stops.
    pub async fn set_member(&mut self, peer: Option<PeerRequest>) {
        if peer.is_some() == self.source.request.peer.is_some() {
            return;
        }
        let paths = self.source.paths.clone();
        let request = Request { peer, ..self.source.request.clone() };
        match blocking(move || Source::issue(&Authorities::Create, paths, request)).await {
            Ok(issued) => (self.source, self.issued) = issued,
            Err(error) => self.renewal.report(
                Severity::Error,
                format!("cannot be renewed: {}", with_causes(&error)),
                "restart k0s",
            ),
        }
    }

    pub fn cluster_ca(&self) -> &Authority {
        &self.source.signers.cluster
    }

    /// Waits until the certificates are due, and completes when they are renewed. Errors are reported and retried. Cancel safe.
    pub async fn renewed(&mut self) {
        loop {
            tokio::time::sleep_until(self.checked + self.issued.check_every()).await;
            self.checked = Instant::now();
            let now = OffsetDateTime::now_utc();
            self.examine_cas(now);
            self.examine_ca_files();
            if !self.issued.are_due(now) {
                continue;
            }
            let source = Arc::clone(&self.source);
            match blocking(move || {
                leaves::issue(&source.paths.pki_dir(), &source.signers, &source.request, now)
            })
            .await
            {
                Ok(issued) => {
                    tracing::info!("renewed the certificates");
                    self.renewal.resolve();
                    self.issued = issued;
                    return;
                }
                Err(error) => self.renewal.report(
                    Severity::Error,
                    format!("cannot be renewed: {}", with_causes(&error)),
                    "",
                ),
            }
        }
    }

    fn examine_ca_files(&self) {
        let Source { paths, signers, .. } = &*self.source;
        let in_use =
            renewal::CAS.into_iter().filter(|kind| *kind != Key::Datastore || signers.datastore.is_some());
        let mut files = in_use.flat_map(|kind| <[&str; 2]>::from(kind.files())).map(|file| paths.pki(file));
        if let Some(file) = files.find(|file| !file.exists()) {
            let message = format!("{} is missing, so k0s cannot start again", file.display());
            self.ca_files.report(
                Severity::Warning,
                message,
                "copy it from another controller or from a backup",
            );
        } else {
            let message = first_flaw(&signers.cluster.pem.certificate).map(|flaw| {
                format!(
                    "{} has {flaw}, so Kubernetes may refuse its certificates",
                    paths.pki("ca.crt").display()
                )
            });
            self.ca_files.show(
                Severity::Warning,
                message,
                "have the CA issued again without this flaw, and restart k0s",
            );
        }
    }

    fn examine_cas(&self, now: OffsetDateTime) {
        let Source { paths, signers, .. } = &*self.source;
        let all = [Some(&signers.cluster), Some(&signers.front_proxy), signers.datastore.as_ref()];
        let mut ending = Vec::new();
        for (kind, ca) in renewal::CAS.into_iter().zip(all).filter_map(|(kind, ca)| Some((kind, ca?))) {
            let file = paths.pki(kind.files().0);
            if std::fs::read_to_string(&file).is_ok_and(|text| text.trim() != ca.pem.certificate.trim()) {
                let message = format!("{} has changed since k0s started", file.display());
                return self.ca.report(Severity::Warning, message, "restart k0s to use it");
            }
            ending.extend((ca.not_after() - now < renewal::ENDS_SOON).then_some((kind, ca.not_after())));
        }
        if ending.is_empty() {
            return self.ca.resolve();
        }
        let describe = |(kind, end): &(Key, OffsetDateTime)| {
            let verb = if *end < now { "expired on" } else { "is valid until" };
            format!("{} {verb} {}", paths.pki(kind.files().0).display(), end.date())
        };
        let dates: Vec<_> = ending.iter().map(describe).collect();
        let message = format!("{}, and certificates expire together with their CA", dates.join(", "));
        let renew = "check the clock; then run `k0s certificate renew-ca` on each controller";
        if ending.iter().any(|(_, end)| *end < now) {
            return self.ca.report(Severity::NotReady, message, renew);
        }
        let flags: Vec<_> = ending.iter().map(|(kind, _)| name_in_flag(*kind)).collect();
        let remedy =
            format!("{renew}, or get new keys with `k0s certificate rotate --ca={}`", flags.join(","));
        self.ca.report(Severity::Warning, message, remedy);
    }
}

fn name_in_flag(ca: Key) -> &'static str {
    match ca {
        Key::FrontProxy => "front-proxy",
        Key::Datastore => "datastore",
        Key::Cluster | Key::ServiceAccount => "cluster",
    }
}
