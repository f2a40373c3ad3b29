//! UpdateConfig: asks the user's server for its newest release, at the allowed times, and makes a Plan for it.
//!
//! There is no default server. A Plan that runs or has failed is never replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use backoff::Backoff;
use jiff::civil::Time;
use jiff::{Timestamp, ToSpan, Zoned};
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use serde::Deserialize;
use serde_json::json;
use worker::host::causes::with_causes;
use worker::host::text;

use crate::cluster::context::SYSTEM;
use crate::config::release::Release;
use crate::config::{GoDuration, Schedule};
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, Part, Subject, Watches, all, api,
};
use crate::kubernetes::resources::plan::{
    self, Command, Discovery, Download, K0sUpdate, Machines, NAME, Plan, Platforms, Roles, Selector, State,
};
use crate::kubernetes::resources::update_config::{Periodic, Spec, UpdateConfig};
use crate::upgrade::context::Context;
use crate::upgrade::download::Source;
use crate::upgrade::plan::{IGNORE, KEEP, TIMEOUT};
use crate::upgrade::signal;

const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Time between two questions inside a window, unless upstream's variable says another.
const ASK_EVERY: Duration = Duration::from_secs(600);
/// Time after a time of `cron` in which a question that has failed is repeated. A later upgrade would come at a time that nobody allowed.
const CRON_WINDOW: Duration = Duration::from_secs(300);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const PERIOD_VARIABLE: &str = "K0S_UPDATE_PERIOD";
/// Default in upstream's definition. It offers upstream's k0s, which cannot read our datastore.
const UPSTREAM_SERVER: &str = "updates.k0sproject.io";
/// Upstream's, which nothing here needs.
const FINALIZER: &str = "updateconfig.autopilot.k0sproject.io";

/// `<server>/<channel>/index.yaml`.
#[derive(Deserialize)]
struct Index {
    version: String,
    #[serde(rename = "downloadURLs", default)]
    files: Files,
}

#[derive(Default, Deserialize)]
#[serde(untagged)]
enum Files {
    #[default]
    None,
    OfEachPlatform(Vec<BTreeMap<String, String>>),
    /// Upstream's form for `type: cron`: `k0s` and `airgap`, each with the URLs of the platforms.
    OfEachKind(BTreeMap<String, BTreeMap<String, String>>),
}

pub struct Channels {
    cx: Context,
    objects: Api<UpdateConfig>,
    plans: Api<Plan>,
    configs: Cache<Config>,
    period: Duration,
    followed: Memory<BTreeMap<String, Followed>>,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Config {
    spec: Spec,
    timeout: Option<String>,
    has_finalizer: bool,
}

/// One UpdateConfig, as long as its specification stays the same.
#[derive(Debug, Clone)]
pub struct Followed {
    config: Config,
    since: Timestamp,
    answered: Option<Timestamp>,
}

pub struct Facts {
    followed: BTreeMap<String, Followed>,
    period: Duration,
    now: Zoned,
}

#[derive(Debug)]
pub enum Step {
    RemoveFinalizer(String),
    Ask(String, Box<Followed>),
}

impl Channels {
    pub fn new(cx: Context, watches: &mut Watches) -> Channels {
        let objects = cx.define(watches);
        let plans = cx.define(watches);
        let configs = watches.cache(objects.clone(), all(), |object: UpdateConfig| {
            Some(Config {
                timeout: object.annotations().get(TIMEOUT).cloned(),
                has_finalizer: object.finalizers() == [FINALIZER],
                spec: object.spec,
            })
        });
        let period =
            std::env::var(PERIOD_VARIABLE).ok().and_then(|text| text.parse::<GoDuration>().ok()?.to_std());
        let period = period.unwrap_or(ASK_EVERY).max(Duration::from_secs(1));
        Channels { cx, objects, plans, configs, period, followed: Memory::default() }
    }

    async fn ask(&self, config: &Config) -> Result<(), Failure> {
        let source = index_of(&config.spec.update_server, &config.spec.channel)?;
        let secret = self.cx.within::<Secret>(SYSTEM).get_opt("update-server-token").await?;
        let token = secret.and_then(|secret| String::from_utf8(secret.data?.remove("token")?.0).ok());
        let content =
            source.read(token.as_deref().map(str::trim)).await.map_err(|error| with_causes(&error))?;
        let index = text::decode(&content).ok().and_then(|text| serde_saphyr::from_str::<Index>(&text).ok());
        let index =
            index.ok_or_else(|| format!("{source} is no channel file with version and downloadURLs"))?;
        let offered = Release::parse(&index.version)
            .ok_or_else(|| format!("{source} has the version {:?}", index.version))?;
        let last = self.plans.get_opt(NAME).await?;
        // Upstream's `cron` compares no versions.
        let is_forced = config.spec.upgrade_strategy.r#type != "periodic"
            && config
                .spec
                .plan_spec
                .commands
                .iter()
                .flat_map(|command| &command.k0supdate)
                .any(|update| update.forceupdate == Some(true));
        if offered <= Release::own() && !is_forced
            || last.as_ref().is_some_and(|last| !may_replace(last, &index.version))
        {
            return Ok(());
        }
        let commands = commands(config.spec.plan_spec.commands.clone(), &index, &source);
        let mut plan = Plan::new(
            NAME,
            plan::Spec { id: index.version.clone(), timestamp: signal::now(), commands }.into(),
        );
        if let Some(last) = last {
            plan.metadata = last.metadata;
            // They were meant for that release.
            plan.annotations_mut().retain(|name, _| name != IGNORE && name != KEEP);
        }
        plan.annotations_mut().extend(config.timeout.clone().map(|timeout| (TIMEOUT.to_owned(), timeout)));
        tracing::info!("{source} offers {}: making a Plan for it", index.version);
        match plan.resource_version() {
            Some(_) => self.plans.replace(NAME, &PostParams::default(), &plan).await?,
            None => self.plans.create(&PostParams::default(), &plan).await?,
        };
        Ok(())
    }
}

impl Part for Channels {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning("UpdateConfig objects")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let configs = self.configs.read()?;
        let now = Zoned::now();
        let mut followed = self.followed.get();
        let mut earlier = std::mem::take(&mut *followed);
        for (name, config) in configs {
            // A clock that was set back starts it anew, too.
            let is_current = |last: &Followed| {
                last.config.spec == config.spec && last.answered.unwrap_or(last.since) <= now.timestamp()
            };
            let (since, answered) = earlier
                .remove(&name)
                .filter(is_current)
                .map_or((now.timestamp(), None), |last| (last.since, last.answered));
            followed.insert(name, Followed { config, since, answered });
        }
        Ok(Facts { followed: followed.clone(), period: self.period, now })
    }

    fn decide(Facts { followed, period, now }: Facts, decision: &mut Decision<Step>) {
        for (name, followed) in followed {
            decision.again_after = Some(LOOK_EVERY.min(period));
            let subject = Subject::error(format!("UpdateConfig {name}"));
            let since = followed.since;
            if followed.config.has_finalizer {
                decision.step(subject.clone().key(FINALIZER), Step::RemoveFinalizer(name.clone()));
            }
            match is_due(&followed, period, &now) {
                Ok(true) => {
                    let retry = Backoff::new(RETRY_AFTER.min(period), period.min(CRON_WINDOW));
                    decision.step(subject, Step::Ask(name, Box::new(followed))).edition(since).retry(retry);
                }
                Ok(false) => {
                    decision.postpone(subject).edition(since);
                }
                Err(mistake) => decision.problem(subject, mistake),
            }
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::RemoveFinalizer(name) => {
                api::merge(&self.objects, name, json!({"metadata": {"finalizers": null}}))
                    .await
                    .describe("cannot remove its finalizer")?;
            }
            Step::Ask(name, asked) => {
                let begun = Timestamp::now();
                self.ask(&asked.config).await?;
                if let Some(followed) =
                    self.followed.get().get_mut(name).filter(|followed| followed.since == asked.since)
                {
                    followed.answered = Some(begun);
                }
            }
        }
        Ok(())
    }
}

fn is_due(
    Followed { config, since, answered }: &Followed,
    period: Duration,
    now: &Zoned,
) -> Result<bool, String> {
    index_of(&config.spec.update_server, &config.spec.channel)?;
    let strategy = &config.spec.upgrade_strategy;
    let time = now.timestamp();
    match strategy.r#type.as_str() {
        "periodic" => Ok(is_in_window(&strategy.periodic, now)?
            && answered.is_none_or(|answered| time.duration_since(answered).unsigned_abs() >= period)),
        "cron" | "" => {
            let cron = if strategy.cron.is_empty() { "@hourly" } else { &strategy.cron };
            let next = next_time(cron, answered.unwrap_or(*since).max(time - CRON_WINDOW));
            Ok(next
                .map_err(|reason| format!("upgradeStrategy.cron is {cron:?}: {reason}"))?
                .is_some_and(|next| next <= time))
        }
        other => Err(format!("upgradeStrategy.type is {other:?}: must be periodic or cron")),
    }
}

/// Of six fields, the first has the seconds as in upstream, unless the last is a time zone.
fn next_time(cron: &str, after: Timestamp) -> Result<Option<Timestamp>, String> {
    let plain = cron.parse::<Schedule>();
    let cron = cron.replace('?', "*");
    let fields: Vec<_> = cron.split_whitespace().collect();
    if plain.is_ok() || fields.len() != 6 {
        return Ok(plain?.next_after(after));
    }
    // Seconds are written as minutes are, so a clock that is 60 times as fast finds them.
    let (seconds, minutes): (Schedule, Schedule) =
        (format!("{} * * * * UTC", fields[0]).parse()?, fields[1..].join(" ").parse()?);
    let in_minute = |minute: Timestamp| {
        let passed = (after.as_second() - minute.as_second()).max(-1);
        let second = seconds.next_after(Timestamp::from_second(passed * 60).ok()?)?.as_second() / 60;
        (second < 60).then(|| minute + second.seconds())
    };
    Ok([after - 1.minute(), after].into_iter().find_map(|from| in_minute(minutes.next_after(from)?)))
}

fn index_of(server: &str, channel: &str) -> Result<Source, String> {
    if !server.contains("://") || server.contains(UPSTREAM_SERVER) {
        return Err(
            "updateServer must be the URL of a server with releases of this k0s: there is no default"
                .to_owned(),
        );
    }
    let channel = if channel.is_empty() { "stable" } else { channel };
    Ok(Source::parse(server)
        .map_err(|reason| format!("updateServer: {reason}"))?
        .child(&format!("{channel}/index.yaml")))
}

/// A window may reach past midnight.
fn is_in_window(periodic: &Periodic, now: &Zoned) -> Result<bool, String> {
    let Periodic { days, start_time, length } = periodic;
    let wrong = |name: &str, example: &str| {
        format!("upgradeStrategy.periodic.{name} is {}: write it as in {example}", json!(periodic)[name])
    };
    let start = Time::strptime("%H:%M", start_time).map_err(|_| wrong("startTime", "03:00"))?;
    let length = length
        .parse::<GoDuration>()
        .ok()
        .and_then(|length| length.to_std())
        .ok_or_else(|| wrong("length", "2h"))?;
    let week: Vec<_> = (0..7).map(|back| now.date().saturating_sub(back.days())).collect();
    let is_named =
        |day: &str, date: &jiff::civil::Date| date.strftime("%A").to_string().eq_ignore_ascii_case(day);
    if !days.iter().all(|day| week.iter().any(|date| is_named(day, date))) {
        return Err(wrong("days", "[Saturday, Sunday]"));
    }
    let mut dates = week.iter().filter(|date| days.is_empty() || days.iter().any(|day| is_named(day, date)));
    Ok(dates.any(|date| {
        Duration::try_from(now.datetime().duration_since(date.to_datetime(start)))
            .is_ok_and(|open_for| open_for < length)
    }))
}

fn may_replace(last: &Plan, version: &str) -> bool {
    let has_it = |command: &Command| {
        command.k0supdate.iter().any(|update| update.version == version)
            || command.airgapupdate.iter().any(|update| update.version == version)
    };
    last.status.as_ref().is_some_and(|status| status.state == State::Completed)
        && !last.spec.commands.iter().any(has_it)
}

/// The commands of `planSpec` with the files of the release. Without any, all machines get its images and its k0s.
fn commands(mut commands: Vec<Command>, index: &Index, source: &Source) -> Vec<Command> {
    let offer = |url: &str, sha256: &str| -> (String, Platforms) {
        let download = |file: &BTreeMap<String, String>| {
            let download = Download {
                url: source.resolve(file.get(url)?),
                sha256: file.get(sha256).cloned().unwrap_or_default(),
            };
            Some((format!("{}-{}", file.get("os")?, file.get("arch")?), download))
        };
        let unchecked = |(platform, url): (&String, &String)| {
            (platform.clone(), Download { url: source.resolve(url), sha256: String::new() })
        };
        let platforms = match &index.files {
            Files::None => Platforms::new(),
            Files::OfEachPlatform(files) => files.iter().filter_map(download).collect(),
            Files::OfEachKind(kinds) => {
                kinds.get(url.trim_end_matches("Bundle")).into_iter().flatten().map(unchecked).collect()
            }
        };
        (index.version.clone(), platforms)
    };
    if commands.is_empty() {
        let all = Some(Machines {
            discovery: Discovery { selector: Some(Selector::default()), r#static: None },
            limits: None,
        });
        let programs = offer("k0s", "").1;
        let bundles = offer("airgapBundle", "").1;
        let has_images =
            !bundles.is_empty() && programs.keys().all(|platform| bundles.contains_key(platform));
        let airgapupdate =
            has_images.then(|| plan::AirgapUpdate { workers: all.clone(), ..Default::default() });
        let update =
            K0sUpdate { targets: Roles { controllers: all.clone(), workers: all }, ..K0sUpdate::default() };
        commands.push(Command { k0supdate: Some(update), airgapupdate });
    }
    for command in &mut commands {
        if let Some(update) = &mut command.k0supdate {
            (update.version, update.platforms) = offer("k0s", "k0sSha256");
        }
        if let Some(update) = &mut command.airgapupdate {
            (update.version, update.platforms) = offer("airgapBundle", "airgapSha256");
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_begins_on_its_days_and_may_reach_past_midnight() {
        let periodic = json!({"days": ["saturday"], "startTime": "23:00", "length": "2h"});
        let at = |time: &str| {
            is_in_window(
                &Periodic::deserialize(&periodic).unwrap(),
                &format!("2026-12-{time}[UTC]").parse().unwrap(),
            )
        };
        let found =
            ["26T22:59", "26T23:00", "27T00:59", "27T01:00", "27T23:30"].map(|time| at(time).unwrap());
        assert_eq!(found, [false, true, true, false, false]);
        for (field, value) in [("days", json!(["Sat"])), ("startTime", json!("11pm")), ("length", json!("2"))]
        {
            let mut wrong = periodic.clone();
            wrong[field] = value;
            assert!(
                is_in_window(&Periodic::deserialize(wrong).unwrap(), &Zoned::now())
                    .unwrap_err()
                    .contains(field)
            );
        }
    }

    #[test]
    fn files_may_be_named_relative_to_the_channel_and_upstreams_server_is_refused() {
        let source = index_of("https://example.com/k0s/", "").unwrap();
        let text = "{version: v1, downloadURLs: [{os: linux, arch: arm, k0s: ../k0s-arm, k0sSha256: ab}]}";
        let commands = commands(Vec::new(), &serde_saphyr::from_str(text).unwrap(), &source);
        assert_eq!(
            json!(commands)[0]["k0supdate"]["platforms"],
            json!({"linux-arm": {"url": "https://example.com/k0s/k0s-arm", "sha256": "ab"}})
        );
        for server in ["", &format!("https://{UPSTREAM_SERVER}")] {
            assert!(index_of(server, "").unwrap_err().contains("there is no default"));
        }
    }

    #[test]
    fn the_server_is_asked_until_it_answers_but_only_at_the_allowed_times() {
        let at = |time: &str| {
            format!("2026-12-26T{time}")
                .parse::<jiff::civil::DateTime>()
                .unwrap()
                .to_zoned(jiff::tz::TimeZone::UTC)
                .unwrap()
        };
        for (kind, answered, now, expected) in [
            ("cron", None, "02:59", &[][..]),
            ("cron", None, "03:04", &["Ask("]),
            ("cron", Some("03:01"), "03:04", &[]),
            ("cron", None, "03:06", &[]),
            ("periodic", None, "02:59", &[]),
            ("periodic", Some("03:00"), "03:09", &[]),
            ("periodic", Some("03:00"), "03:10", &["Ask("]),
            ("daily", None, "03:00", &["must be periodic or cron"]),
        ] {
            let strategy = json!({"type": kind, "cron": "*/15 * * * *", "periodic": {"startTime": "03:00", "length": "1h"}});
            let spec = Spec::deserialize(
                json!({"updateServer": "https://example.com", "upgradeStrategy": strategy}),
            )
            .unwrap();
            let followed = Followed {
                config: Config { spec, ..Config::default() },
                since: at("02:50").timestamp(),
                answered: answered.map(|time| at(time).timestamp()),
            };
            Decision::of::<Channels>(Facts {
                followed: [("a".to_owned(), followed)].into(),
                period: ASK_EVERY,
                now: at(now),
            })
            .assert(expected);
        }
    }

    #[test]
    fn six_fields_begin_with_the_seconds_unless_they_end_with_a_zone() {
        for (cron, expected) in [
            ("* * * * * *", "03:00:21"),
            ("*/15 * * * * ?", "03:00:30"),
            ("10 */5 * * * *", "03:05:10"),
            ("0 * * * * *", "03:01:00"),
            ("0 4 * * * UTC", "04:00:00"),
        ] {
            let next = next_time(cron, "2026-12-26T03:00:20Z".parse().unwrap()).unwrap().unwrap();
            assert_eq!(next.strftime("%T").to_string(), expected, "{cron}");
        }
        assert!(next_time("60 * * * * *", Timestamp::now()).is_err());
    }

    #[test]
    fn upstreams_channel_file_for_cron_is_read() {
        let index =
            serde_saphyr::from_str("{version: v0.0.0, downloadURLs: {k0s: {linux-arm: 'https://a/k0s'}}}")
                .unwrap();
        let commands = commands(Vec::new(), &index, &index_of("https://a", "").unwrap());
        assert_eq!(json!(commands)[0]["k0supdate"]["platforms"]["linux-arm"]["url"], "https://a/k0s");
    }
}
