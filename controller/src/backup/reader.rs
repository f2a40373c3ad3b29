//! Reads a target for a command. Blocks. Invariant: a file that does not have its checksum ends in an error.

use std::io::{self, Read};

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

use super::catalog::{self, Catalog, Chain, Changes, Point, Stored};
use super::changes::{self, Revision};
use super::encryption::Identities;
use super::target::{Pieces, Target};

/// Files of changes that are requested at a time.
const AHEAD: usize = 8;

pub struct Reader {
    pub runtime: Runtime,
    pub target: Target,
    pub identities: Identities,
}

/// The bytes of a file, with an error after the last if they do not have its checksum.
pub async fn checked(target: &Target, file: &Stored) -> io::Result<Pieces> {
    let start = (target.get(&file.name).await?, Sha256::new(), file.clone());
    let pieces = stream::try_unfold(start, |(mut pieces, mut hash, file)| async move {
        match pieces.try_next().await? {
            Some(piece) => {
                hash.update(&piece);
                Ok(Some((piece, (pieces, hash, file))))
            }
            None if file.has_checksum(&hash.finalize()) => Ok(None),
            None => Err(io::Error::other("it is damaged: it does not have the checksum in its name")),
        }
    });
    Ok(pieces.fuse().boxed())
}

/// Reads a file to compare it with its checksum.
pub async fn check(target: &Target, file: &Stored) -> io::Result<()> {
    checked(target, file).await?.try_for_each(|_| async { Ok(()) }).await
}

struct Download<'a> {
    runtime: &'a Runtime,
    pieces: Pieces,
    unread: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(piece) = self.runtime.block_on(self.pieces.try_next())? else { return Ok(0) };
            self.unread = piece;
        }
        let read = self.unread.split_to(self.unread.len().min(buffer.len()));
        buffer[..read.len()].copy_from_slice(&read);
        Ok(read.len())
    }
}

impl Reader {
    pub fn catalog(&self) -> io::Result<Catalog> {
        self.runtime.block_on(Catalog::read(&self.target))
    }

    /// The decrypted content of an archive.
    pub fn archive(&self, file: &Stored) -> io::Result<Box<dyn Read + '_>> {
        let pieces = self.runtime.block_on(checked(&self.target, file))?;
        self.identities.open(Download { runtime: &self.runtime, pieces, unread: Bytes::new() })
    }

    /// The stored bytes of each file.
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

    /// Each revision after the chain's archive, up to a point. `reached` has the time and the number of the last one.
    pub fn replay<'a>(
        &'a self,
        chain: &Chain<'a>,
        point: Point,
        reached: &'a mut (Timestamp, i64),
    ) -> impl Iterator<Item = io::Result<Revision>> + use<'a> {
        *reached = (chain.archive.time, chain.archive.revision);
        let (mut files, mut unread) = (self.download(chain.changes.clone()), Vec::new().into_iter());
        let replay = std::iter::from_fn(move || {
            loop {
                if let Some(revision) = unread.find(|revision: &Revision| revision.number() > reached.1) {
                    let is_later = match point {
                        Point::Newest => false,
                        Point::Time(time) => revision.time() > time,
                        Point::Revision(number) => revision.number() > number,
                    };
                    if is_later {
                        return None;
                    }
                    *reached = (revision.time(), revision.number());
                    return Some(Ok(revision));
                }
                let (file, stored) = files.next()?;
                match stored.and_then(|stored| self.decode(file, &stored)) {
                    Ok(revisions) => unread = revisions.into_iter(),
                    Err(error) => {
                        let way_out = catalog::reachable(*reached);
                        return Some(Err(io::Error::other(format!(
                            "cannot use {}: {error}; {way_out}",
                            file.file.name
                        ))));
                    }
                }
            }
        });
        replay.fuse()
    }
}
