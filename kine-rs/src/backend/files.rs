//! Files that several backends share: the bytes of a row, images of the index, names, the lock of a store, and a Go kine's table.

pub mod go_kine;
pub mod image_files;
pub mod lock;
pub mod paths;
pub mod replay;
pub mod row_format;
