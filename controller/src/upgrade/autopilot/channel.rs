//! UpdateConfig: asks the user's server for its newest release, at the allowed times, and makes a Plan for it.
//!
//! There is no default server. `succession` decides whether the existing Plan is replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use backoff::Backoff;
use jiff::{Timestamp, ToSpan, Zoned};
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use serde::Deserialize;
use serde_json::json;
use worker::host::causes::with_causes;
use worker::host::text;

use super::origin::Origin;
use super::succession::{self, Cluster, Offer, Succession};
use super::{events, window};
use crate::cluster::context::SYSTEM;
use crate::config::release::Release;
use crate::config::{GoDuration, Schedule};
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, Part, Subject, Watches, all, api,
};
use crate::kubernetes::resources::plan::{
    self, Command, Discovery, Download, K0sUpdate, Machines, NAME, Plan, Platforms, Roles, Selector,
};
use crate::kubernetes::resources::update_config::{Spec, UpdateConfig};
use crate::operation::rollout::Rollout;
use crate::upgrade::context::Context;
use crate::upgrade::download::Source;
use crate::upgrade::plan::{ATTEMPT, IGNORE, KEEP, TIMEOUT};
use crate::upgrade::signal;

const LOOK_EVERY: Duration = Duration::from_secs(30);
/// The interval between two requests to the server inside a time window, unless upstream's variable `K0S_UPDATE_PERIOD` is set.
const ASK_EVERY: Duration = Duration::from_secs(600);
/// With the strategy `cron`, a failed request is retried for this long after the scheduled time. After that, the upgrade would
/// run at a time that the user has not allowed.
const CRON_WINDOW: Duration = Duration::from_secs(300);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const PERIOD_VARIABLE: &str = "K0S_UPDATE_PERIOD";
/// The default server in upstream's CRD. It offers upstream's k0s, which cannot read our datastore.
const UPSTREAM_SERVER: &str = "updates.k0sproject.io";
/// Upstream's finalizer. Nothing here needs it, so it is removed.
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

/// The state of one UpdateConfig. It is reset when the specification changes.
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

    async fn ask(&self, name: &str, config: &Config) -> Result<(), Failure> {
        let source = index_of(&config.spec.update_server, &config.spec.channel)?;
        let secret = self.cx.within::<Secret>(SYSTEM).get_opt("update-server-token").await?;
        let token = secret.and_then(|secret| String::from_utf8(secret.data?.remove("token")?.0).ok());
        let content =
            source.read(token.as_deref().map(str::trim)).await.map_err(|error| with_causes(&error))?;
        let index = text::decode(&content).ok().and_then(|text| serde_saphyr::from_str::<Index>(&text).ok());
        let index = index.ok_or_else(|| {
            format!("{source} is not a channel file with the fields version and downloadURLs")
        })?;
        let offered = Release::parse(&index.version).ok_or_else(|| {
            format!("{source} has the version {:?}, which is not a valid k0s version", index.version)
        })?;
        let offer = Offer {
            update_config: name,
            version: &index.version,
            release: offered,
            is_forced: is_forced(&config.spec),
            first_pause: self.period,
        };
        let last = self.plans.get_opt(NAME).await?;
        let rollout = Rollout::read(&self.cx.client).await?;
        let fleet = self.cx.fleet()?;
        let cluster = Cluster {
            plan: last.as_ref(),
            fleet: &fleet,
            rollout: &rollout,
            own: Release::own(),
            now: Timestamp::now(),
        };
        let retries = match succession::decide(&offer, &cluster) {
            Succession::Keep => return Ok(()),
            Succession::NewRelease => 0,
            Succession::Retry(retries) => retries,
        };
        let commands = commands(config.spec.plan_spec.commands.clone(), &index, &source);
        let mut plan = Plan::new(
            NAME,
            plan::Spec { id: index.version.clone(), timestamp: signal::now(), commands }.into(),
        );
        if let Some(last) = last {
            plan.metadata = last.metadata;
            // Remove these annotations unless this is a retry, because they were meant for the last Plan's release.
            plan.annotations_mut().retain(|name, _| retries > 0 || name != IGNORE && name != KEEP);
            // The old status stays in the object. Without the annotation `ATTEMPT`, that status would count for the new Plan.
            // A restore removes the annotation, so make sure that it exists.
            plan.annotations_mut().entry(ATTEMPT.to_owned()).or_insert_with(|| "replaced".to_owned());
        }
        plan.annotations_mut().extend(config.timeout.clone().map(|timeout| (TIMEOUT.to_owned(), timeout)));
        Origin::mark(&mut plan, name, &config.spec.upgrade_strategy, retries);
        tracing::info!("{source} offers {}: making a Plan for it", index.version);
        let written = match plan.resource_version() {
            Some(_) => self.plans.replace(NAME, &PostParams::default(), &plan).await?,
            None => self.plans.create(&PostParams::default(), &plan).await?,
        };
        if retries > 0 {
            let message = format!("the UpdateConfig {name} tries {} again (retry {retries})", index.version);
            events::tell(&self.cx, &written, vec![events::normal("Retried", message)]).await;
        }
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
            // Also reset the state if the clock was set back.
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
                self.ask(name, &asked.config).await?;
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

/// True if the UpdateConfig accepts every release that differs from the last Plan's release. As in upstream, that is the case
/// with the strategy `cron` if a command has `forceupdate`.
fn is_forced(spec: &Spec) -> bool {
    let mut updates = spec.plan_spec.commands.iter().flat_map(|command| &command.k0supdate);
    window::of(&spec.upgrade_strategy).is_none() && updates.any(|update| update.forceupdate == Some(true))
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
        "periodic" => Ok(window::is_open(&strategy.periodic, now)?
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

/// The next time that matches a cron expression. If the expression has six fields, the first field is the seconds, as in upstream,
/// unless the last field is a time zone.
fn next_time(cron: &str, after: Timestamp) -> Result<Option<Timestamp>, String> {
    let plain = cron.parse::<Schedule>();
    let cron = cron.replace('?', "*");
    let fields: Vec<_> = cron.split_whitespace().collect();
    if plain.is_ok() || fields.len() != 6 {
        return Ok(plain?.next_after(after));
    }
    // `Schedule` has no seconds. Parse that field as minutes, and evaluate it on a clock that runs 60 times as fast.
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

/// Fills the commands of `planSpec` with the release's files. If there are no commands, all machines get its images and binary.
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
