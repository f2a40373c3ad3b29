//! Decides at startup whether this controller joins a cluster, creates one, or already belongs to one.
//!
//! | data directory | without a token | with a token |
//! |---|---|---|
//! | new | creates a cluster | joins |
//! | of an interrupted join | refused: it needs a token | joins |
//! | of a member | continues | continues, but the controller that created the cluster refuses a token of another cluster |
//! | of a controller that has left | refused | refused |
//! | of one that was removed before it had joined | refused: it needs a token | joins |
//!
//! Invariant: the directories are marked before the first request, so a machine that was given a token never creates a cluster,
//! not even when it is started again without the token. `run` calls this module before it issues certificates.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use worker::host::files::{self, Access, FileError};
use worker::host::join_token::{JoinToken, Role, TokenError};
use worker::host::paths::Paths;
use worker::host::text;

use super::client::{self, JoinError, Joined, Newcomer};
use super::documents::FURTHER_FILES;
pub use crate::compat::join::enter;
use crate::config::common::CommonSettings;
use crate::config::{Datastore, Secret};
use crate::datastore::{self, DatastoreError, Standing};
use crate::pki::{authorities, journal};

/// Size limit for reading a token. A real token has about 2 KiB.
const TOKEN_BYTES_MAX: u64 = 1024 * 1024;

/// Things that a controller needs from the cluster that it joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// Only the CAs. This is for `--init-only`, where a membership in the datastore would be lost when the process exits.
    Authorities,
    /// The CAs, and membership in the datastore.
    Place,
}

/// Source of the token, which is read only if this controller has to join.
#[derive(Debug, Clone)]
pub enum TokenSource {
    Text(Secret),
    File(PathBuf),
    Stdin,
}

#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    #[error(
        "token file {path:?} {problem}: obtain a new token via \"k0s token create ...\" and store it in the file"
    )]
    TokenFile { path: PathBuf, problem: &'static str },
    #[error("cannot read the join token")]
    ReadToken(#[source] io::Error),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    #[error(
        "{data_dir} was prepared to join a cluster, so this controller cannot create a new cluster: start it with a join token, or empty the \
         directory"
    )]
    TokenMissing { data_dir: PathBuf },
    #[error(
        "this controller has left its cluster, and {data_dir} contains outdated data: empty the directory to use this machine \
         again, alone or with a new join token"
    )]
    HasLeft { data_dir: PathBuf },
    #[error(
        "{data_dir} contains a cluster of its own, so this controller cannot join the cluster of the join token: empty the directory, or \
         start without a token"
    )]
    OwnCluster { data_dir: PathBuf },
    #[error(
        "a controller on SQLite cannot join other controllers, because controllers cannot share a SQLite file. Leave out --storage \
         and spec.storage, or configure them as on the other controllers"
    )]
    NotShared,
}

/// A starting controller.
pub(crate) struct Entrant<'a> {
    pub token: Option<&'a TokenSource>,
    pub datastore: &'a Datastore,
    pub paths: &'a Paths,
    pub member_name: String,
    /// `None` for a witness, whose settings do not matter.
    pub settings: Option<CommonSettings>,
}

/// Joins the cluster if necessary. Returns `None` if this controller creates a cluster or already belongs to one.
pub(crate) async fn enter_as(entrant: Entrant<'_>, wanted: Wanted) -> Result<Option<Joined>, EntryError> {
    let Entrant { token, datastore, paths, member_name, settings } = entrant;
    let data_dir = || paths.data_dir.clone();
    let was_joining = authorities::are_imported(&paths.pki_dir());
    match (datastore::standing(datastore, paths)?, token) {
        (Standing::Left, _) => Err(EntryError::HasLeft { data_dir: data_dir() }),
        (Standing::Belongs, Some(token)) if !was_joining => {
            // This controller created its cluster. A token from that same cluster is harmless.
            let is_own = |token: &JoinToken| journal::is_own_ca(&paths.pki_dir(), &token.ca_certificate);
            match token.read(Role::Controller) {
                Ok(token) if !is_own(&token) => Err(EntryError::OwnCluster { data_dir: data_dir() }),
                _ => Ok(None),
            }
        }
        (Standing::Belongs, _) => Ok(None),
        (Standing::New, None) if !was_joining => Ok(None),
        (Standing::New | Standing::Joining | Standing::NeverJoined, None) => {
            Err(EntryError::TokenMissing { data_dir: data_dir() })
        }
        (Standing::New | Standing::Joining | Standing::NeverJoined, Some(token)) => {
            let token = token.read(Role::Controller)?;
            let peer_address = match datastore {
                Datastore::Sqlite { .. } => return Err(EntryError::NotShared),
                Datastore::Raft { peer_address, .. } if wanted == Wanted::Place => Some(peer_address.clone()),
                _ => None,
            };
            authorities::mark_imported(&paths.pki_dir())?;
            datastore::mark_joining(datastore, paths)?;
            tracing::info!("joining the cluster of {}", token.server);
            let newcomer = Newcomer { node: member_name, storage: datastore.kind(), peer_address };
            let (joined, texts) = client::join_with_files(&token, &newcomer, settings.as_ref()).await?;
            let dir = paths.pki_dir();
            // Write the files only if the import of the CAs will accept this directory. The import refuses a directory that has
            // another cluster's CA.
            if authorities::are_imported(&dir) || journal::is_own_ca(&dir, &joined.authorities.ca.certificate)
            {
                for (name, text) in texts.iter().filter(|(name, _)| FURTHER_FILES.contains(&name.as_str())) {
                    files::replace(&dir.join(name), text.as_bytes(), Access::new(0o600))?;
                }
            }
            Ok(Some(joined))
        }
    }
}

impl TokenSource {
    /// Reads a token for `role`.
    pub fn read(&self, role: Role) -> Result<JoinToken, EntryError> {
        let text = match self {
            TokenSource::Text(text) => text.reveal().to_owned(),
            TokenSource::File(path) => read_file(path)?,
            TokenSource::Stdin => read_bounded(io::stdin().lock()).map_err(EntryError::ReadToken)?,
        };
        Ok(JoinToken::decode(&text, role)?)
    }
}

fn read_file(path: &Path) -> Result<String, EntryError> {
    let unusable = |problem| EntryError::TokenFile { path: path.to_owned(), problem };
    let text = fs::File::open(path).and_then(read_bounded).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => unusable("not found"),
        _ => FileError::on("read", path)(error).into(),
    })?;
    if text.trim().is_empty() { Err(unusable("is empty")) } else { Ok(text) }
}

fn read_bounded(from: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    from.take(TOKEN_BYTES_MAX).read_to_end(&mut bytes)?;
    // Decode lossily: a token is ASCII, so the encoding of any text around it does not matter.
    Ok(text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)).into_owned())
}
