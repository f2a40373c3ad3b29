//! Reads a gzip file as `gzip -d` does: all its concatenated streams (members), and then any zeros that pad the end of the file.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::GzDecoder;

pub struct Gzip<R> {
    /// The gzip stream (member) that is being read. `None` after the last one.
    member: Option<GzDecoder<BufReader<R>>>,
}

impl<R: Read> Gzip<R> {
    pub fn new(file: R) -> Gzip<R> {
        Gzip { member: Some(GzDecoder::new(BufReader::new(file))) }
    }
}

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let read = member.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let mut rest = self.member.take().expect("it was just read").into_inner();
            match rest.fill_buf()?.first() {
                None | Some(0) => return zeros(rest).map(|_| 0),
                Some(_) => self.member = Some(GzDecoder::new(rest)),
            }
        }
        Ok(0)
    }
}

/// Reads to the end, and returns the number of bytes, which must all be zeros.
///
/// # Errors
/// If a byte is not 0.
pub fn zeros(mut rest: impl BufRead) -> io::Result<u64> {
    let mut count = 0;
    loop {
        let bytes = rest.fill_buf()?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "more data follows the end of the archive",
            ));
        }
        let length = bytes.len();
        if length == 0 {
            return Ok(count);
        }
        rest.consume(length);
        count += length as u64;
    }
}
