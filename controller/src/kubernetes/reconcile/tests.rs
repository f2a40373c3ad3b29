//! Tests of the reconcile loop and its caches, with a fake part.

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::Event;
use serde_json::json;
use worker::status::problems;

use super::*;

/// The name of a subject, and the result that its step should have.
type Wish = (&'static str, &'static str);

#[derive(Default)]
struct Fake {
    wanted: watch::Sender<Vec<Wish>>,
    gate: watch::Sender<bool>,
    begun: Memory<Vec<Wish>>,
    on_object: Memory<String>,
    driver: Driver,
}

impl Part for &Fake {
    type Facts = Vec<Wish>;
    type Step = Wish;

    fn subject(&self) -> Subject {
        Subject::warning("fake")
    }

    async fn observe(&self) -> Result<Vec<Wish>, Failure> {
        match &self.wanted.borrow()[..] {
            [(_, "unreadable")] if !*self.gate.borrow() => Err("cannot read".to_owned().into()),
            wanted => Ok(wanted.to_vec()),
        }
    }

    fn decide(wanted: Vec<Wish>, decision: &mut Decision<Wish>) {
        for wish in wanted {
            if wish.1 == "later" {
                decision.postpone(Subject::warning(wish.0)).edition(2);
                continue;
            }
            let task = decision.step(Subject::warning(wish.0), wish);
            match wish.1 {
                "hangs" => task.edition(1),
                "late" => task.within(Duration::ZERO),
                "alone" => task.in_flight_max(1),
                _ => task,
            };
        }
    }

    async fn act(&self, wish: &Wish) -> Result<(), Failure> {
        self.begun.get().push(*wish);
        match wish.1 {
            "hangs" | "late" => pending().await,
            "refused" if !*self.gate.borrow() => return Err("no".to_owned().into()),
            "waits" => drop(self.gate.subscribe().wait_for(|is_open| *is_open).await),
            _ => {}
        }
        Ok(())
    }

    async fn show(&self, wish: &Wish, failure: &str) -> kube::Result<()> {
        *self.on_object.get() = format!("{}: {failure}", wish.0);
        Ok(())
    }
}

impl Fake {
    async fn run(wanted: &[Wish], test: impl AsyncFnOnce(&Fake)) {
        let fake = &Fake::default();
        fake.wanted.send_replace(wanted.to_vec());
        let new = |watches: &mut Watches| {
            watches.value(&fake.wanted);
            fake
        };
        tokio::select! {
            never = fake.driver.run("fake", new) => match never {},
            ended = timeout(Duration::from_secs(60), test(fake)) => ended.unwrap(),
        }
    }

    fn attempts(&self, subject: &str) -> usize {
        self.begun.get().iter().filter(|wish| wish.0 == subject).count()
    }

    /// Sets the wanted steps, and waits for the round that sees them.
    async fn want(&self, wanted: &[Wish]) {
        let rounds = self.driver.rounds.with_label_values(&["fake"]);
        let before = rounds.get();
        self.wanted.send_replace(wanted.to_vec());
        until(|| rounds.get() > before).await;
    }
}

async fn until(is_reached: impl Fn() -> bool) {
    while !is_reached() {
        sleep(Duration::from_millis(2)).await;
    }
}

fn is_shown(text: &str) -> bool {
    problems::current().iter().any(|problem| problem.to_string() == text)
}

#[tokio::test]
async fn a_refused_step_is_shown_and_repeated_and_holds_up_no_other() {
    Fake::run(&[("a", "hangs"), ("b", "refused"), ("c", "late"), ("d", "works")], async |fake| {
        until(|| ["b", "c", "d"].iter().all(|subject| fake.attempts(subject) >= 2)).await;
        assert!(is_shown("b: no") && fake.attempts("a") == 1);
        assert_eq!(*fake.on_object.get(), "b: no");
        assert!(fake.driver.failures.with_label_values(&["fake"]).get() >= 3);
        fake.gate.send_replace(true);
        until(|| !is_shown("b: no")).await;
    })
    .await;
}

#[tokio::test]
async fn changes_do_not_shorten_a_pause_and_a_failure_ends_with_the_need_for_its_step() {
    let wanted = [("e", "refused")];
    let begun = Instant::now();
    Fake::run(&wanted, async |fake| {
        while fake.attempts("e") < 3 {
            fake.want(&wanted).await;
        }
        assert!(begun.elapsed() >= RETRY.nth(0) + RETRY.nth(1) && is_shown("e: no"));
        fake.want(&[]).await;
        assert!(!is_shown("e: no"));
    })
    .await;
}

#[tokio::test]
async fn a_change_cancels_a_step_with_an_edition_and_waits_for_any_other() {
    Fake::run(&[("f", "hangs"), ("g", "waits")], async |fake| {
        until(|| fake.attempts("g") == 1).await;
        fake.want(&[("h", "alone"), ("g", "works"), ("f", "works")]).await;
        assert_eq!(fake.begun.get()[2..], [("f", "works")]);
        fake.gate.send_replace(true);
        until(|| fake.attempts("g") == 2 && fake.attempts("h") > 0).await;
    })
    .await;
}

#[tokio::test]
async fn facts_that_cannot_be_read_are_shown_and_read_again() {
    Fake::run(&[("i", "unreadable")], async |fake| {
        until(|| is_shown("fake: cannot read")).await;
        fake.gate.send_replace(true);
        until(|| fake.attempts("i") == 1).await;
        assert!(!is_shown("fake: cannot read"));
    })
    .await;
}

#[tokio::test]
async fn a_round_follows_a_step_that_was_no_longer_wanted_when_it_ended() {
    Fake::run(&[("j", "waits")], async |fake| {
        until(|| fake.attempts("j") == 1).await;
        fake.want(&[]).await;
        fake.gate.send_replace(true);
        until(|| fake.driver.rounds.with_label_values(&["fake"]).get() == 3).await;
    })
    .await;
}

#[tokio::test]
async fn a_postponed_step_for_another_input_ends_the_old_step_and_its_failure() {
    Fake::run(&[("k", "hangs"), ("l", "refused")], async |fake| {
        until(|| is_shown("l: no")).await;
        fake.want(&[("k", "later"), ("l", "later"), ("m", "alone")]).await;
        until(|| fake.attempts("m") > 0 && !is_shown("l: no")).await;
    })
    .await;
}

#[test]
fn a_cache_shows_only_whole_lists_and_reports_only_changes_of_what_it_keeps() {
    let map = |name: &str, immutable: Option<bool>| -> ConfigMap {
        serde_json::from_value(json!({"metadata": {"name": name}, "immutable": immutable})).unwrap()
    };
    let mut watches = Watches::default();
    let (sender, events) = futures::channel::mpsc::unbounded();
    let cache = watches.fill(events.boxed(), |map: ConfigMap| map.immutable);
    for (event, is_change, names) in [
        (Event::InitApply(map("a", Some(true))), false, None),
        (Event::InitDone, true, Some("a")),
        (Event::Apply(map("a", Some(true))), false, Some("a")),
        (Event::Apply(map("b", Some(true))), true, Some("ab")),
        (Event::Apply(map("b", None)), true, Some("a")),
        (Event::Init, false, Some("a")),
        (Event::InitApply(map("c", Some(true))), false, Some("a")),
        (Event::InitDone, true, Some("c")),
        (Event::Delete(map("c", Some(true))), true, Some("")),
    ] {
        sender.unbounded_send(Ok(event)).unwrap();
        assert_eq!(watches.changed().now_or_never().is_some(), is_change, "{names:?}");
        assert_eq!(cache.read().ok().map(|all| all.into_keys().collect::<String>()).as_deref(), names);
    }
}

#[tokio::test]
async fn a_slow_part_sees_a_burst_of_events_in_a_few_rounds() {
    struct Slow(Cache<bool>, watch::Sender<Vec<usize>>);

    impl Part for Slow {
        type Facts = ();
        type Step = Infallible;

        fn subject(&self) -> Subject {
            Subject::warning("slow")
        }

        async fn observe(&self) -> Result<(), Failure> {
            let objects = self.0.view(BTreeMap::len).unwrap_or(0);
            std::thread::sleep(2 * ROUND_GAP);
            self.1.send_modify(|rounds| rounds.push(objects));
            Ok(())
        }

        fn decide((): (), _: &mut Decision<Infallible>) {}

        async fn act(&self, step: &Infallible) -> Result<(), Failure> {
            match *step {}
        }
    }

    let map = |number: usize| -> ConfigMap {
        serde_json::from_value(json!({"metadata": {"name": number.to_string()}, "immutable": true})).unwrap()
    };
    let events = [Event::InitDone].into_iter().chain((0..300).map(move |number| Event::Apply(map(number))));
    let events = futures::stream::iter(events.map(Ok)).boxed();
    let (sender, mut rounds) = watch::channel(Vec::new());
    let new = |watches: &mut Watches| Slow(watches.fill(events, |map: ConfigMap| map.immutable), sender);
    let driver = Driver::default();
    tokio::select! {
        never = driver.run("slow", new) => match never {},
        rounds = rounds.wait_for(|rounds| rounds.len() == 2) => assert_eq!(*rounds.unwrap(), [0, 300]),
    }
}

#[tokio::test]
async fn a_kept_result_is_read_again_only_for_another_key_or_after_an_error() {
    let kept = Kept::default();
    for (key, read, expected) in
        [(1, Ok("a"), Ok("a")), (1, Ok("b"), Ok("a")), (2, Err(()), Err(())), (2, Ok("c"), Ok("c"))]
    {
        assert_eq!(kept.get(key, std::future::ready(read)).await, expected);
    }
}

#[test]
fn problems_with_one_name_are_all_shown_up_to_the_limit() {
    let problem =
        |number: usize| (Subject::warning("many").key(number.to_string()), format!("fault {number}"));
    let mut shown = BTreeMap::new();
    show((0..SHOWN_MAX + 3).map(problem).collect(), &mut shown);
    assert!(is_shown("many: fault 0") && is_shown("many: fault 99") && !is_shown("many: fault 100"));
    assert!(is_shown("many: has a problem, too; the status leaves out this problem and 2 more"));
    show(vec![problem(1)], &mut shown);
    assert!(!is_shown("many: fault 0") && is_shown("many: fault 1"));
}

#[tokio::test]
async fn a_round_that_blocks_its_task_is_reported_as_overdue() {
    struct Blocking;

    impl Part for Blocking {
        type Facts = ();
        type Step = Infallible;
        const WITHIN: Duration = Duration::ZERO;

        fn subject(&self) -> Subject {
            Subject::warning("blocking")
        }

        async fn observe(&self) -> Result<(), Failure> {
            let begun = Instant::now();
            while !is_overdue() {
                assert!(begun.elapsed() < 4 * OVERDUE_AFTER, "it is not reported");
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(())
        }

        fn decide((): (), _: &mut Decision<Infallible>) {}

        async fn act(&self, step: &Infallible) -> Result<(), Failure> {
            match *step {}
        }
    }

    fn is_overdue() -> bool {
        problems::current()
            .iter()
            .any(|problem| problem.message.starts_with("the work on \"blocking\" has not"))
    }

    assert!(round(&Blocking).await.is_ok());
    assert!(!is_overdue());
}
