//! Enough of HPACK (RFC 7541) to find a literal `:authority` and to write a replacement. No dynamic table is kept.

use std::ops::Range;

/// Index of the name `:authority` in the static table.
const AUTHORITY: usize = 1;
/// Visible ASCII characters, grouped by the length of their Huffman code. The first group has 5 bits. The code is canonical, so
/// the characters have consecutive codes in this order.
const BY_CODE_LENGTH: [&[u8]; 11] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
];
const CODE_BITS_MIN: usize = 5;

/// Finds the literal `:authority` in a header block. Returns the byte range of the encoded value, and the decoded text. Returns
/// `None` if the block has no such header, or if the header cannot be decoded.
pub fn find_authority(block: &[u8]) -> Option<(Range<usize>, Vec<u8>)> {
    let mut reader = Reader { block, at: 0 };
    loop {
        let (index_bits, has_value) = match *block.get(reader.at)? {
            // An indexed header, which is taken from the table.
            0x80.. => (7, false),
            // A literal header that is added to the dynamic table.
            0x40..0x80 => (6, true),
            // A new size of the dynamic table.
            0x20..0x40 => (5, false),
            ..0x20 => (4, true),
        };
        let is_authority = match reader.integer(index_bits)? {
            _ if !has_value => continue,
            0 => reader.string()?.text().is_some_and(|name| name == b":authority"),
            index => index == AUTHORITY,
        };
        let (start, value) = (reader.at, reader.string()?);
        if is_authority {
            return Some((start..reader.at, value.text()?));
        }
    }
}

/// Encodes a string without Huffman coding.
pub fn literal(text: &[u8]) -> Vec<u8> {
    let mut encoded = vec![text.len().min(0x7f) as u8];
    if let Some(rest) = text.len().checked_sub(0x7f) {
        prost::encoding::encode_varint(rest as u64, &mut encoded);
    }
    encoded.extend_from_slice(text);
    encoded
}

struct Reader<'a> {
    block: &'a [u8],
    at: usize,
}

struct Encoded<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl<'a> Reader<'a> {
    /// Reads an integer that begins in the low `bits` of a byte. If all those bits are set, the rest follows as a protobuf varint.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let all = (1 << bits) - 1;
        let first = usize::from(*self.block.get(self.at)?) & all;
        let mut rest = &self.block[self.at + 1..];
        let more = if first == all { prost::encoding::decode_varint(&mut rest).ok()? } else { 0 };
        self.at = self.block.len() - rest.len();
        first.checked_add(usize::try_from(more).ok()?)
    }

    fn string(&mut self) -> Option<Encoded<'a>> {
        let is_huffman = self.block.get(self.at)? & 0x80 != 0;
        let length = self.integer(7)?;
        let bytes = self.block[self.at..].get(..length)?;
        self.at += length;
        Some(Encoded { bytes, is_huffman })
    }
}

impl Encoded<'_> {
    /// Decodes the string. Returns `None` if it has a character that `BY_CODE_LENGTH` lacks.
    fn text(&self) -> Option<Vec<u8>> {
        if !self.is_huffman {
            return Some(self.bytes.to_vec());
        }
        // `offset` is the code read so far, relative to the first code of its length. Bits left over at the end are padding.
        let (mut text, mut offset, mut length) = (Vec::new(), 0, 0usize);
        for bit in self.bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| usize::from(byte >> at & 1)))
        {
            (offset, length) = (2 * offset + bit, length + 1);
            let Some(row) = length.checked_sub(CODE_BITS_MIN) else { continue };
            let characters = BY_CODE_LENGTH.get(row)?;
            match characters.get(offset) {
                Some(character) => {
                    text.push(*character);
                    (offset, length) = (0, 0);
                }
                None => offset -= characters.len(),
            }
        }
        Some(text)
    }
}
