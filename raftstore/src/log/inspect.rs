//! Prints the records of a log as text. This code only reads, so it is safe to use on the log of a running member.

use super::open::read;
use super::record::Kind;
use super::segment::{self, Owner};
use crate::vfs::Vfs;
use std::io::{self, Write};

/// Prints every segment file with its records, one per line, and every damaged range.
pub fn inspect(vfs: &impl Vfs, out: &mut impl Write) -> io::Result<()> {
    let mut sequences: Vec<u64> = vfs.names()?.iter().filter_map(|name| segment::sequence(name)).collect();
    sequences.sort_unstable();
    for sequence in sequences {
        let name = segment::name(sequence);
        let bytes = read(&vfs.open(&name)?, u64::MAX)?;
        match segment::read_header(&bytes) {
            Some((found, owner)) if found == sequence => print_segment(&name, &bytes, owner, sequence, out)?,
            _ => writeln!(out, "{name}: prepared for later use")?,
        }
    }
    Ok(())
}

fn print_segment(
    name: &str,
    bytes: &[u8],
    owner: Owner,
    sequence: u64,
    out: &mut impl Write,
) -> io::Result<()> {
    writeln!(out, "{name}: cluster {:x}, member {:x}", owner.cluster, owner.member)?;
    let scan = segment::scan(segment::seed(owner, sequence), bytes);
    let mut gaps = scan.gaps.iter().peekable();
    for (number, found) in scan.records.iter().enumerate() {
        while let Some(gap) = gaps.next_if(|gap| gap.after == number) {
            writeln!(out, "  {:>10}  DAMAGED", gap.offset)?;
        }
        let header = found.header;
        let what = match header.kind {
            Kind::Entry => "entry",
            Kind::Change => "membership change",
            Kind::Vote => "vote, with the commit index",
            Kind::Start => "log starts after",
            Kind::Reset => "log is reset after",
            Kind::Incoming => "snapshot received",
            Kind::Quarantine => "no vote before",
        };
        let (term, index, length) = (header.term, header.index, header.payload_bytes);
        writeln!(out, "  {:>10}  term {term} index {index}  {what}, {length} bytes", found.offset)?;
    }
    writeln!(out, "  {:>10}  {}", scan.end, if scan.torn { "incomplete batch" } else { "end" })
}
