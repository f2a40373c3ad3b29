//! The certificates of a running node: issued at its start, renewed while it runs.

use std::path::PathBuf;
use std::sync::Arc;

use time::OffsetDateTime;
use tokio::time::Instant;

use crate::blocking::blocking;
use crate::pki::authorities::Signers;
use crate::pki::{Authorities, Issued, PkiError, Request, leaves};

pub struct Certificates {
    source: Arc<Source>,
    issued: Issued,
    checked: Instant,
}

struct Source {
    directory: PathBuf,
    request: Request,
    /// Kept since the start: a CA that the user replaces takes effect with the next one, when every component reads it.
    signers: Signers,
}

impl Certificates {
    pub async fn issue(
        authorities: Authorities,
        directory: PathBuf,
        request: Request,
    ) -> Result<Certificates, PkiError> {
        blocking(move || {
            let now = OffsetDateTime::now_utc();
            let signers = authorities.establish(&directory, &request, now)?;
            let issued = leaves::issue(&directory, &signers, &request, now)?;
            let source = Arc::new(Source { directory, request, signers });
            Ok(Certificates { source, issued, checked: Instant::now() })
        })
        .await
    }

    /// Waits until the certificates are due, and completes when they are renewed. Errors are logged, and it tries again. Cancel safe.
    pub async fn renewed(&mut self) {
        loop {
            tokio::time::sleep_until(self.checked + self.issued.check_every()).await;
            self.checked = Instant::now();
            let now = OffsetDateTime::now_utc();
            if !self.issued.are_due(now) {
                continue;
            }
            let source = Arc::clone(&self.source);
            match blocking(move || leaves::issue(&source.directory, &source.signers, &source.request, now))
                .await
            {
                Ok(issued) => {
                    tracing::info!("renewed the certificates");
                    self.issued = issued;
                    return;
                }
                Err(error) => tracing::error!("cannot renew the certificates: {error}"),
            }
        }
    }
}
