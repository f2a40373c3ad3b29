//! `spec.history`: the local history that `k0s history` reads when there are no continuous backups.

use super::field::section;

section! {
    pub(crate) struct HistorySpec {
        /// Keep the changes of the last 24 hours on this controller. By default true if the cluster was created by +k0s.102 or later and has no `spec.backup`.
        enabled "enabled": Option<bool> = None,
    }
}
