//! Reads the files of a target for a command. Blocks.
//!
//! Invariant: reading a file that does not match its checksum ends in an error.

use std::cell::Cell;
use std::io::{self, ErrorKind, Read};

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

use super::changes::{self, Revision};
use super::encryption::Identities;
use super::lineage::Moment;
use super::names::{Changes, Stored};
use super::route::{self, Chain};
use super::target::{Pieces, Target};

/// Number of files of changes that are downloaded at the same time.
const AHEAD: usize = 8;

pub struct Reader {
    pub runtime: Runtime,
    pub target: Target,
    pub identities: Identities,
    /// The error that interrupted a download. It is kept here because the decoders would report it as a damaged file.
    pub interruption: Cell<Option<io::Error>>,
}

/// True if the error means that the file is damaged or missing. False for other errors, such as a network error or a missing key.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound)
}

/// Streams the bytes of a file. The stream ends with an error if they do not match the checksum in the file's name.
pub async fn checked(target: &Target, file: &Stored) -> io::Result<Pieces> {
    let start = (target.get(&file.name).await?, Sha256::new(), file.clone());
    let pieces = stream::try_unfold(start, |(mut pieces, mut hash, file)| async move {
        match pieces.try_next().await? {
            Some(piece) => {
                hash.update(&piece);
                Ok(Some((piece, (pieces, hash, file))))
            }
            None if file.has_checksum(&hash.finalize()) => Ok(None),
            None => Err(io::Error::new(
                ErrorKind::InvalidData,
                "it is damaged: its content does not match the checksum in the file name",
            )),
        }
    });
    Ok(pieces.fuse().boxed())
}

/// Reads a file to compare it with its checksum.
pub async fn check(target: &Target, file: &Stored) -> io::Result<()> {
    checked(target, file).await?.try_for_each(|_| async { Ok(()) }).await
}

struct Download<'a> {
    reader: &'a Reader,
    pieces: Pieces,
    unread: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(piece) = self.reader.wait(self.pieces.try_next())? else { return Ok(0) };
            self.unread = piece;
        }
        let read = self.unread.split_to(self.unread.len().min(buffer.len()));
        buffer[..read.len()].copy_from_slice(&read);
        Ok(read.len())
    }
}

impl Reader {
    /// Waits for a download. If it fails for another reason than a damaged file, the error is also stored in [`Reader::interruption`].
    pub fn wait<T>(&self, download: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(download).inspect_err(|error| {
            self.interruption
                .set((!is_damage(error)).then(|| io::Error::new(error.kind(), error.to_string())));
        })
    }

    /// Returns the real cause of an error in reading an archive: the interruption of the download if there was
    /// one, or else `error`.
    pub fn blame(&self, error: impl Into<anyhow::Error>) -> anyhow::Error {
        self.interruption.take().map_or_else(|| error.into(), Into::into)
    }

    /// The decrypted content of an archive.
    pub fn archive(&self, file: &Stored) -> io::Result<Box<dyn Read + '_>> {
        let pieces = self.wait(checked(&self.target, file))?;
        self.identities.open(Download { reader: self, pieces, unread: Bytes::new() })
    }

    /// Downloads the files in order, and yields each with its bytes as they are stored.
    pub fn download<'a>(
        &'a self,
        files: Vec<&'a Changes>,
    ) -> impl Iterator<Item = (&'a Changes, io::Result<Vec<u8>>)> {
        let get = move |file: &'a Changes| async move {
            let pieces = async { checked(&self.target, &file.file).await?.try_collect::<Vec<_>>().await };
            (file, pieces.await.map(|pieces| pieces.concat()))
        };
        let mut files = Box::pin(stream::iter(files).map(get).buffered(AHEAD));
        std::iter::from_fn(move || self.runtime.block_on(files.next()))
    }

    pub fn decode(&self, file: &Changes, stored: &[u8]) -> io::Result<Vec<Revision>> {
        changes::read(file, self.identities.open(stored)?)
    }

    /// Yields each revision after the chain's archive, up to the point that is to be restored. `reached` is set to
    /// the last revision yielded.
    pub fn replay<'a>(
        &'a self,
        chain: &'a Chain<'a>,
        reached: &'a mut Moment,
    ) -> impl Iterator<Item = io::Result<Revision>> + use<'a> {
        let files = self.download(chain.changes.iter().map(|(file, _)| *file).collect());
        replay(chain, files.map(|(file, stored)| self.decode(file, &stored?)), reached)
    }
}

/// Like [`Reader::replay`], but takes the contents of the chain's files instead of downloading them.
pub(super) fn replay<'a>(
    chain: &'a Chain<'a>,
    contents: impl Iterator<Item = io::Result<Vec<Revision>>> + 'a,
    reached: &'a mut Moment,
) -> impl Iterator<Item = io::Result<Revision>> + 'a {
    *reached = (chain.archive.time, chain.archive.revision);
    let mut files = chain.changes.iter().zip(contents);
    let mut series = "";
    let mut unread = Vec::<Revision>::new().into_iter();
    let replay = std::iter::from_fn(move || {
        loop {
            if let Some(revision) = unread.next() {
                let moment = (revision.time(), revision.number());
                *reached = chain.includes(series, moment).then_some(moment)?;
                return Some(Ok(revision));
            }
            match files.next()? {
                ((file, last), Ok(mut revisions)) => {
                    revisions.retain(|revision| (reached.1 + 1..=*last).contains(&revision.number()));
                    (series, unread) = (&file.series, revisions.into_iter());
                }
                ((file, _), Err(error)) => {
                    let way_out = if is_damage(&error) {
                        format!("; {}", route::reachable(*reached))
                    } else {
                        String::new()
                    };
                    return Some(Err(io::Error::other(format!(
                        "cannot use {}: {error}{way_out}",
                        file.file.name
                    ))));
                }
            }
        }
    });
    replay.fuse()
}
