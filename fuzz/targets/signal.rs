//! Fuzzes an Autopilot Plan and the upgrade request (signal) that the leader sends to a machine. Nothing may panic, and the
//! machine must not accept a download that the Plan does not name.

#![no_main]

use controller::upgrade::fuzzing::obeys;
use libfuzzer_sys::fuzz_target;

const PLAN: &str = r#"{
"metadata": {"name": "autopilot", "uid": "u", "annotations": {"autopilot.k0sproject.io/timeout": "1m"}},
"spec": {"id": "i", "commands": [{"k0supdate": {"version": "v1.37.4+k0s.102", "platforms": {"linux-ARCH": {"url": "https://a/b", "sha256": "00"}},
"targets": {"workers": {"discovery": {"static": {"nodes": ["a"]}}, "limits": {"concurrent": 1}}}}}]},
"status": {"state": "SchedulableWait", "commands": [{"id": 0, "state": "SchedulableWait", "k0supdate": {"workers": [{"name": "a", "state": "SignalSent"}]}}]}}"#;
const SIGNAL: &str = r#"{"planId": "i", "seconds": 60, "status": {"status": "Downloading"},
"command": {"id": 0, "k0supdate": {"url": "https://a/b", "version": "v1.37.4+k0s.102", "sha256": "00"}}}"#;

fuzz_target!(init: fuzz::write_all([sound()]), |data: &[u8]| {
    let (plan, signal) = fuzz::split(data);
    obeys(plan, signal);
});

fn sound() -> Vec<u8> {
    let plan = PLAN.replace("ARCH", controller::release::architecture());
    assert!(obeys(plan.as_bytes(), SIGNAL.as_bytes()));
    fuzz::join(plan, SIGNAL)
}
