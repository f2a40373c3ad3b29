//! Earlier names of public items, kept for programs that use them.
//!
//! Each module below has the names of one public module, which re-exports them.

pub mod start {
    use crate::start::PeerNetwork;

    /// Earlier name of [`PeerNetwork`].
    pub type Surroundings<'a> = PeerNetwork<'a>;
}
