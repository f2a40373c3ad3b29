//! Gets a file from its source or, in a Plan, from the `relay` of a controller.

use std::path::Path;

use kube::{Client, ResourceExt};
use worker::host::paths::Paths;

use super::relay;
use crate::kubernetes::resources::plan::{NAME as PLAN_NAME, Plan};
use crate::upgrade::download::{self, DownloadError, FetchError, Route, Source};
use crate::upgrade::signal::Role;

pub struct Fetcher<'a> {
    pub paths: &'a Paths,
    pub planned: Option<Planned<'a>>,
}

pub struct Planned<'a> {
    pub client: Client,
    pub attempt: &'a str,
    pub role: Role,
}

impl Fetcher<'_> {
    pub fn direct(paths: &Paths) -> Fetcher<'_> {
        Fetcher { paths, planned: None }
    }

    /// Like [`download::verified`], but in a Plan it falls back to the controllers' relays if the source is unavailable.
    pub async fn get(&self, source: &Source, sha256: Option<&str>, to: &Path) -> Result<(), FetchError> {
        // Remove an old file instead of overwriting it, because the relay may have a hard link to it.
        crate::upgrade::remove(to).map_err(DownloadError::from)?;
        let paths = self.paths;
        let key = self.paths.release_key();
        let direct = download::verified_by(&Route::Direct, source, sha256, &key, to).await;
        let Some(planned) = &self.planned else { return direct };
        let name = relay::name(planned.attempt, source);
        match &direct {
            Ok(()) if planned.role == Role::Controller => {
                // Ignore an error, because a hard link fails across file systems. The relay then downloads the file itself when
                // it is asked.
                relay::place(paths, &name).map(|copy| std::fs::hard_link(to, copy)).ok();
            }
            Err(FetchError::Unavailable(error)) => {
                let cas = [paths.pki("ca.crt"), paths.kubelet_run_dir().join("ca.crt")];
                let route = Route::Relay(
                    cas.iter().flat_map(|file| tls_setup::certificates(file)).flatten().collect(),
                );
                for relay in planned.relays().await.unwrap_or_default() {
                    tracing::info!("{error}; trying to download from the controller at {relay}");
                    match download::verified_by(&route, &relay.child(&name), sha256, &key, to).await {
                        Err(FetchError::Unavailable(error)) => {
                            tracing::warn!("{}", error.to_string().replace(&name, ""))
                        }
                        ended => return ended,
                    }
                }
            }
            _ => {}
        }
        direct
    }
}

impl Planned<'_> {
    /// The URLs of the relays. All machines ask them in the same order, so that only one controller downloads the file.
    async fn relays(&self) -> Option<Vec<Source>> {
        let plan = Plan::api(&self.client).get(PLAN_NAME).await.ok()?;
        let urls =
            plan.annotations().get(relay::RELAYS)?.split(',').filter(|url| url.starts_with("https://"));
        Some(urls.flat_map(Source::parse).collect())
    }
}
