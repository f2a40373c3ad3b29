//! Tests that only `make test-long` runs (`.config/nextest.toml`).

mod charts;
mod networks;
