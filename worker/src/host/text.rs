//! Handles text from outside of k0s. Decodes a file as editors and shells save it (UTF-8 or UTF-16, with or without a byte order
//! mark), and makes text safe to show on a terminal.

use std::borrow::Cow;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not UTF-8 at byte {0}")]
pub struct NotText(pub usize);

/// Decodes a file, and leaves out its byte order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (units, unit): (_, fn([u8; 2]) -> u16) = match bytes {
        [0xff, 0xfe, units @ ..] => (units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] => (units, u16::from_be_bytes),
        // Without a byte order mark, UTF-16 is recognised by the zero byte in its first character, which must be ASCII.
        [1..=0x7f, 0, ..] => (bytes, u16::from_le_bytes),
        [0, 1..=0x7f, ..] => (bytes, u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(bytes).map_err(|error| NotText(error.valid_up_to()))?;
            return Ok(text.trim_start_matches('\u{feff}').into());
        }
    };
    let (pairs, odd) = units.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok().filter(|_| odd.is_empty()).map(Cow::from).ok_or(NotText(0))
}

/// Replaces each character that a terminal would act on by a question mark. Line feeds and tabs are kept.
#[doc(hidden)]
pub fn printable(text: &str) -> Cow<'_, str> {
    let changes_direction = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_unsafe = |c: char| c.is_control() && c != '\n' && c != '\t' || changes_direction(c);
    if text.contains(is_unsafe) { text.replace(is_unsafe, "?").into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_text_has_no_control_characters_but_keeps_its_lines() {
        assert_eq!(printable("ä\x1b]0;x\x07\r\x7f\u{9b}\u{202e}\n\tb"), "ä?]0;x?????\n\tb");
    }

    #[test]
    fn every_usual_encoding_gives_the_same_text() {
        for marked in ["a: ü€\r\n", "\u{feff}a: ü€\r\n"] {
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes().to_vec(), little, big] {
                assert_eq!(decode(&bytes).as_deref(), Ok("a: ü€\r\n"), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"caf\xe9"), Err(NotText(3)));
        assert!(decode(b"\xff\xfea\0b").is_err());
    }
}
