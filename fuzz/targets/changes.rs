//! Fuzzes the file names in a backup target, and the content of a file in which the continuous backup saves changes. Nothing may
//! panic, and a restore must never skip over a gap in the changes.

#![no_main]

use controller::backup::fuzzing::read;
use libfuzzer_sys::fuzz_target;

const NAMES: &str = "\
k0s_scheduled_20270101T000000.000Z_a-b_5_0011223344556677.tar.gz
changes/a-b_6_6_20270101T000001.000Z_00_0011223344556677.zst
changes/a-b_9_12_20270101T000002.000Z_00_0011223344556677.zst.age";
/// The header, and revision 6 with one put.
const CONTENT: &[u8] = b"\x09\x08\x01\x12\x03a-b\x18\x06\x0b\x08\x01\x12\x07\x12\x05\x0a\x01k\x18\x06";

fuzz_target!(init: fuzz::write_all([sound()]), |data: &[u8]| {
    let (names, content) = fuzz::split(data);
    read(&String::from_utf8_lossy(names), content);
});

fn sound() -> Vec<u8> {
    assert_eq!(read(NAMES, CONTENT), 1);
    fuzz::join(NAMES, CONTENT)
}
