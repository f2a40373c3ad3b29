//! Earlier names of public items, kept for programs that use them.
//!
//! Each module below has the names of one public module, which re-exports them.

pub mod datastore {
    use crate::datastore::StartOptions;

    /// Earlier name of [`StartOptions`].
    pub type Surroundings<'a> = StartOptions<'a>;
}
