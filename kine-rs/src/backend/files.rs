//! Code for files that several backends share: the row format, saved copies of the key index, paths, a store's lock, and the
//! conversion of a Go kine's table.

pub mod go_kine;
pub mod image_files;
pub mod lock;
pub mod paths;
pub mod replay;
pub mod row_format;
