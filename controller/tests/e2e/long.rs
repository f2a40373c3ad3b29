//! Tests that only `make test-long` runs (`.config/nextest.toml`).

mod addons;
mod autopilot;
mod breakages;
mod bucket;
mod causes;
mod charts;
mod faults;
mod first_run;
mod hosted;
mod keepalived;
mod killed_upgrades;
mod late_workers;
pub mod lifecycle;
mod moves;
mod networks;
mod new_problems;
mod official;
mod ownership;
mod point_in_time;
mod release;
mod rollback;
mod rotation;
mod scale;
mod undo;
mod witness;
mod witness_upgrade;
