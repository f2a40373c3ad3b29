//! Tests that only `make test-long` runs (`.config/nextest.toml`).

mod autopilot;
mod bucket;
mod charts;
mod keepalived;
mod networks;
mod point_in_time;
mod release;
