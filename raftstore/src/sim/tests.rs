//! Runs of the simulator in the test suite.

use super::*;

mod scenarios;

/// Number of seeds in `make test`, and in `make test-long`.
const SEEDS: u64 = 200;
const SEEDS_LONG: u64 = 2_000;

fn fail(plan: &Plan, broken: Option<Rule>, violation: &Violation) -> ! {
    let smallest = shrink(plan, broken);
    panic!(
        "{violation}\n{plan}\nsmallest: {smallest}\nreplay: SEED={} cargo test -p raftstore replay_a_seed -- --nocapture",
        plan.seed
    )
}

#[test]
fn clusters_keep_their_promises_under_trouble() {
    let first = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let seeds = if std::env::var_os("K0S_TEST_LONG").is_some() { SEEDS_LONG } else { SEEDS };
    for seed in first..first + seeds {
        let plan = Plan::new(seed);
        if let Err(violation) = run(&plan, None) {
            fail(&plan, None, &violation);
        }
    }
}

#[test]
fn writes_go_on_while_one_member_is_half_dead() {
    let seeds = if std::env::var_os("K0S_TEST_LONG").is_some() { SEEDS_LONG } else { SEEDS } / 10;
    for plan in (0..seeds).map(Plan::half_dead) {
        if let Err(violation) = run(&plan, None) {
            panic!("{violation}\n{plan}\nreplay: HALF_DEAD=1 SEED={} and the test replay_a_seed", plan.seed);
        }
    }
}

#[test]
fn replay_a_seed() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let plan = match ["HARSH", "HALF_DEAD"].map(|name| std::env::var_os(name).is_some()) {
        [true, _] => Plan::harsh(seed),
        [_, true] => Plan::half_dead(seed),
        _ => Plan::new(seed),
    };
    let first = run(&plan, None);
    println!("{plan}\n{first:?}");
    if first.is_err() {
        println!("smallest: {}", shrink(&plan, None));
    }
    assert_eq!(first, run(&plan, None), "the same seed gives the same run");
    first.unwrap();
}

/// Rules whose violation even hundreds of random runs do not detect. Each has a scenario that does detect the violation.
const RARE: [(Rule, fn() -> bool); 9] = [
    (Rule::RememberVote, scenarios::votes_once),
    (Rule::AskForTerms, scenarios::follows_no_earlier_leader),
    (Rule::VoteWithCompleteLog, scenarios::votes_with_complete_log),
    (Rule::CommitAfterEntries, scenarios::commits_no_entries_instead_of_torn_ones),
    (Rule::CommitAfterEntries, scenarios::commits_no_entries_instead_of_a_snapshot),
    (Rule::AppendUnderOwnLeadership, scenarios::refuses_old_leadership),
    (Rule::CheckChain, scenarios::keeps_torn_records_dead),
    (Rule::SyncStartBeforeRelease, scenarios::survives_a_crash_during_a_purge),
    (Rule::LearnersDoNotVote, scenarios::commits_without_learners),
];

#[test]
fn every_broken_rule_is_noticed() {
    for (rule, holds) in RARE {
        assert!(holds(), "{rule:?} doesn't hold");
        break_rule(Some(rule));
        let noticed = !holds();
        break_rule(None);
        assert!(noticed, "nobody notices that {rule:?} is broken");
    }
    for rule in Rule::ALL.into_iter().filter(|rule| RARE.iter().all(|(rare, _)| rare != rule)) {
        let kinds: &[fn(u64) -> Plan] = match rule {
            Rule::YieldWhenStalled | Rule::CommitCheckedEntries => &[Plan::half_dead],
            _ => &[Plan::new, Plan::harsh],
        };
        let mut plans = (0..400).flat_map(|seed| kinds.iter().map(move |kind| kind(seed)));
        let noticed = plans.find_map(|plan| run(&plan, Some(rule)).err().map(|violation| (plan, violation)));
        let (plan, violation) = noticed.unwrap_or_else(|| panic!("nobody notices that {rule:?} is broken"));
        println!("{rule:?}: {violation}\n{plan}");
        assert!(run(&plan, None).is_ok(), "{plan} fails although no rule is broken");
    }
}
