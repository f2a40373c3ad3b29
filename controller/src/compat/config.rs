//! Released items of `controller::config`.

pub use crate::config::{
    BackupSpec as Backup, ClusterSpec as Spec, K0sConfig as ClusterConfig, LoadedConfig as Loaded,
    S3Spec as S3,
};
