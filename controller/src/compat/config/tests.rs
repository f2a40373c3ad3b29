//! Tests that a program written for an earlier release can read a file into the released (frozen) types, change them, and pass them
//! back to this library.

use std::time::Instant;

use serde_json::json;
use worker::host::paths::{PathChoices, Paths};

use super::*;
use crate::compat::plan::control_plane;
use crate::compat::run::Options;
use crate::config::StorageType;
use crate::os::accounts::Accounts;
use crate::plan::Facts;
use crate::plan::log_levels::LogLevels;

/// A `spec` with the fields that the released (frozen) types lack, and with non-default values in the released fields of `spec.backup`.
fn spec() -> Value {
    json!({
        "hardening": "cis",
        "registries": [{"host": "example.com", "mirrors": ["https://mirror.example.com"]}],
        "backup": {
            "target": "s3://bucket", "schedule": "@daily", "keep": 5, "continuous": true,
            "keepAtLeast": 2, "keepDaily": 7, "keepWeekly": 4, "keepMonthly": 6, "appendOnly": true,
            "s3": {
                "endpoint": "s3.example.com", "region": "eu", "caFile": "/ca", "pathStyle": false,
                "credentialsFile": "/keys", "useMetadataService": true,
                "serverSideEncryption": "aws:kms", "kmsKeyID": "key",
            },
        },
    })
}

fn host() -> HostAddresses {
    let address = "192.0.2.10".parse().unwrap();
    HostAddresses { address, addresses: vec![address] }
}

fn overrides() -> Overrides<'static> {
    Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: Path::new("/data") }
}

fn frozen(text: impl ToString) -> ClusterConfig {
    parse(text.to_string().as_bytes(), &overrides(), &host()).unwrap().config
}

fn living(text: impl ToString) -> K0sConfig {
    LoadedConfig::parse(text.to_string().as_bytes(), &overrides(), &host()).unwrap().config
}

fn options(config: ClusterConfig) -> Options {
    let choices = PathChoices { data_dir: Some("/data".into()), ..PathChoices::default() };
    Options {
        paths: Paths::resolve(choices, true).unwrap(),
        datastore: config.spec.datastore(Path::new("/data")).unwrap(),
        config,
        datastore_nice: 0,
        config_file: None,
        host: host(),
        log_levels: LogLevels::with(Vec::new()),
        disabled: Default::default(),
        controller_manager_extra_args: Default::default(),
        api_server_stop_timeout: None,
        single: false,
        worker: None,
        has_dynamic_config: false,
        cloud_provider_period: None,
        metrics_port: None,
        started: Instant::now(),
        next_command: String::new(),
        token: None,
        is_repeatable: true,
    }
}

fn api_server_arguments(config: &ClusterConfig) -> String {
    let facts = Facts {
        paths: options(config.clone()).paths,
        accounts: Accounts::default(),
        environment: Vec::new(),
        log_levels: LogLevels::with(Vec::new()),
        disabled: Default::default(),
        controller_manager_extra_args: Default::default(),
        api_server_stop_timeout: None,
        has_peers: false,
        anonymous_by_file: false,
        has_keyring: false,
        renewals: 0,
        konnectivity: None,
    };
    format!("{:?}", control_plane(config, &facts).stages[0][0].args)
}

#[test]
fn a_changed_configuration_keeps_the_fields_that_the_frozen_types_lack() {
    let mut config = frozen(json!({"spec": spec()}));
    config.spec.network.cluster_domain = "example.local".to_owned();
    config.spec.backup.as_mut().unwrap().s3.region = "us".to_owned();
    let mut expected = living(json!({"spec": spec()}));
    expected.spec.network.cluster_domain = "example.local".to_owned();
    expected.spec.backup.as_mut().unwrap().s3.region = "us".to_owned();

    assert_eq!(living(config.to_yaml(ShowImages::Yes)), expected);
    assert_eq!(living(config.to_portable_yaml(&host())), expected);
    assert_eq!(config.to_document(), expected.to_document());
    let merged = config.with_cluster_wide(&config.to_cluster_wide(), Path::new("/data")).unwrap();
    assert_eq!(merged.config, config);
    assert!(api_server_arguments(&config).contains("audit-policy-file"));
    assert_eq!(options(config).to_living().config, expected);
}

#[test]
fn a_removed_backup_section_takes_its_newer_fields_along() {
    let mut config = frozen(json!({"spec": spec()}));
    config.spec.backup = None;
    let written = living(config.to_yaml(ShowImages::No));
    assert_eq!(written.spec.backup, None);
    assert!(written.is_hardened());
}

#[test]
fn a_file_sets_nothing_through_the_annotation() {
    let file = json!({"metadata": {"annotations": {ANNOTATION: spec().to_string()}}});
    assert_eq!(living(&file).spec, living("").spec);
    assert_eq!(frozen(&file), ClusterConfig::default_on(&host()));
    assert!(!api_server_arguments(&frozen(&file)).contains("audit-policy-file"));
}
