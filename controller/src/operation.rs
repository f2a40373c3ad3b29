//! What all long operations share: their stored records.

pub(crate) mod baseline;
pub(crate) mod machine_release;
pub(crate) mod move_record;
pub(crate) mod probe;
pub(crate) mod record;
pub(crate) mod rollout;
pub(crate) mod rotation_record;
pub(crate) mod turns;
pub(crate) mod upgrade_record;
