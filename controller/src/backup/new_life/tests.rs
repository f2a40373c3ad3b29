//! Tests what happens to the records of a running upgrade after a restore, and after a jump in the revisions.

use kine_rs::backend::Endpoint;
use kine_rs::snapshot::conversion;
use serde_json::{Value, json};

use super::operations::{PLAN, ROLLOUT};
use super::*;
use crate::datastore::moves;
use crate::datastore::tests::Machine;
use crate::kubernetes::resources::plan::{self, Plan, State};
use crate::operation::rollout::{Rollout, Stage};

const CONTROL_NODES: &str = "/registry/autopilot.k0sproject.io/controlnodes/";
const LEASES: &str = "/registry/leases/kube-node-lease/";

/// Encodes a protobuf field whose content is shorter than 128 bytes.
fn field(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag << 3 | 2, u8::try_from(content.len()).unwrap()], content].concat()
}

async fn put(datastore: &Client, key: &str, value: Value) {
    datastore.put(key, value.to_string().into()).await.unwrap();
}

async fn put_upgrade(datastore: &Client, stage: &str) {
    let record = json!({"stage": stage, "upgrades": ["plan a "]}).to_string();
    let entry = [field(1, b"record"), field(2, record.as_bytes())].concat();
    let object = [field(1, &field(1, b"k0s-upgrade")), field(2, &entry)].concat();
    let stored = [b"k8s\0".to_vec(), field(1, &field(2, b"ConfigMap")), field(2, &object)].concat();
    datastore.put(ROLLOUT, stored).await.unwrap();
    let mut object = json!(Plan::new(plan::NAME, Default::default()));
    object["spec"] = json!({"id": "a"});
    object["status"] = json!({"state": "SchedulableWait"});
    put(datastore, PLAN, object).await;
}

async fn upgrade(datastore: &Client) -> (Plan, Rollout) {
    let plan = serde_json::from_slice(&datastore.get(PLAN).await.unwrap().unwrap().value).unwrap();
    let stored = datastore.get(ROLLOUT).await.unwrap().unwrap().value;
    let text = String::from_utf8_lossy(&stored);
    assert!(text.contains("ConfigMap") && text.contains("k0s-upgrade"), "{text}");
    (plan, serde_json::from_str(&text[text.find("{\"").unwrap()..]).unwrap())
}

#[test]
fn a_restored_cluster_starts_above_the_known_revisions_whatever_the_clock_says() {
    let year = Duration::from_hours(365 * 24);
    let earlier = first_revision(500, EPOCH + year);
    assert!(first_revision(400, EPOCH + year + Duration::from_secs(1)) >= earlier + 1_000_000);
    for clock in [Timestamp::UNIX_EPOCH, EPOCH + year / 2] {
        assert!([500, earlier].iter().all(|known| first_revision(*known, clock) >= known + UNSAVED_MAX));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_ends_the_operations_and_forgets_the_other_controllers() {
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let datastore = Client::of(&running.socket).unwrap();
    let own = Own { control_node: "own".to_owned(), leases: ["k0s-ctrl-own".to_owned(), String::new()] };
    for stage in ["Running", "Withdrawn"] {
        put_upgrade(&datastore, stage).await;
        put(&datastore, moves::KEY, json!({"id": 7, "state": "Running"})).await;
        for name in ["own", "gone"] {
            let object = crate::kubernetes::resources::control_node::ControlNode::new(name, ());
            put(&datastore, &format!("{CONTROL_NODES}{name}"), json!(object)).await;
            put(&datastore, &format!("{LEASES}k0s-ctrl-{name}"), Value::Null).await;
        }
        put(&datastore, &format!("{LEASES}worker"), Value::Null).await;
        let note = Restored { revision: datastore.revision().await.unwrap() + 1, ..Restored::default() };
        std::fs::write(machine.paths.database_dir().join(NOTE), json!(note).to_string()).unwrap();
        try_begin(&machine.paths, &own).await.unwrap();

        let (plan, rollout) = upgrade(&datastore).await;
        assert!(plan::is_history(&plan) && plan.status.unwrap().state == State::ApplyFailed);
        assert!(rollout.stage == Stage::Ended && rollout.covers("plan a 1"), "{rollout:?}");
        assert_eq!(rollout.to_uncordon, ["gone"]);
        assert_eq!(datastore.names(CONTROL_NODES).await.unwrap(), [format!("{CONTROL_NODES}own")]);
        let leases = ["k0s-ctrl-own", "worker"].map(|name| format!("{LEASES}{name}"));
        assert_eq!(datastore.names(LEASES).await.unwrap(), leases);
        let moved: Value =
            serde_json::from_slice(&datastore.get(moves::KEY).await.unwrap().unwrap().value).unwrap();
        assert!(moved["id"] == 7 && moved["state"]["Failed"].is_string(), "{moved}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_jump_of_the_revisions_ends_the_upgrade_once() {
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let datastore = Client::of(&running.socket).unwrap();
    put_upgrade(&datastore, "Running").await;
    for _ in 0..2 {
        look(&datastore, Jumps::Count).await.unwrap();
    }
    assert_eq!(upgrade(&datastore).await.1.stage, Stage::Running);
    running.stop().await;

    let later = Machine::with_keys();
    std::fs::create_dir_all(later.paths.database_dir()).unwrap();
    let [from, to] = [&machine, &later].map(|machine| Endpoint::sqlite(machine.paths.database()));
    tokio::task::block_in_place(|| conversion::copy(&from, &to, JUMP_MIN.unsigned_abs())).unwrap();
    let machine = later;
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let datastore = Client::of(&running.socket).unwrap();
    look(&datastore, Jumps::Count).await.unwrap();
    let (plan, rollout) = upgrade(&datastore).await;
    assert!(plan::is_history(&plan) && rollout.stage == Stage::Ended, "{rollout:?}");

    put_upgrade(&datastore, "Running").await;
    look(&datastore, Jumps::Count).await.unwrap();
    assert_eq!(upgrade(&datastore).await.1.stage, Stage::Running);
    running.stop().await;
}
