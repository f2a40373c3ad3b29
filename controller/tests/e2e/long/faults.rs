//! Makes each step of a move to another storage, a rotation, an upgrade and a restore fail in turn.
//! `xtask/test/long-parts.sh` lists each module as a part of `make test-long`.

/// Defines a module with two tests: in one the process is killed at each step, and in the other each step returns an error.
macro_rules! at_every_step {
    ($name:ident, $test:expr) => {
        mod $name {
            use super::*;

            #[test]
            fn the_cluster_recovers_from_a_kill_at_every_step() {
                $test(Kind::Kill);
            }

            #[test]
            fn the_cluster_recovers_from_an_error_at_every_step() {
                $test(Kind::Error);
            }
        }
    };
}

use crate::lifecycle::faults::moves::LEADER;
use crate::lifecycle::faults::restores::Destination::{EmptyDirectory, InPlace};
use crate::lifecycle::faults::{Kind, moves, restores, rotations, upgrades};
use crate::lifecycle::route::Storage::{Postgres, Raft, Sqlite};

at_every_step!(move_alone, |kind| moves::fail_at_every_step(kind, Sqlite, 1, LEADER));
at_every_step!(move_leader, |kind| moves::fail_at_every_step(kind, Postgres, 3, LEADER));
at_every_step!(move_follower, |kind| moves::fail_at_every_step(kind, Postgres, 3, LEADER + 1));
at_every_step!(rotation, |kind| rotations::fail_at_every_step(kind, 2));
at_every_step!(upgrade_by_hand, upgrades::fail_at_every_step_by_hand);
at_every_step!(upgrade_plan, upgrades::fail_at_every_step_of_a_plan);
at_every_step!(restore_empty, |kind| restores::fail_at_every_step(kind, EmptyDirectory));
at_every_step!(restore_raft, |kind| restores::fail_at_every_step(kind, InPlace(Raft)));
at_every_step!(restore_postgres, |kind| restores::fail_at_every_step(kind, InPlace(Postgres)));
