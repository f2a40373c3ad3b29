//! UpdateConfig: asks the user's server for its newest release, at the allowed times, and makes a Plan for it.
//!
//! There is no default server. A Plan that runs or has failed is never replaced.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use jiff::civil::Time;
use jiff::{ToSpan, Zoned};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use worker::host::causes::with_causes;
use worker::host::text;
use worker::status::problems::{Reporter, Severity};

use super::{NAME, schema};
use crate::cluster::api;
use crate::config::{GoDuration, Schedule};
use crate::release::Release;
use crate::upgrade::download::Source;
use crate::upgrade::plan::TIMEOUT;
use crate::upgrade::signal;

const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Time between two questions inside a window, unless upstream's variable says another.
const ASK_EVERY: Duration = Duration::from_secs(600);
const PERIOD_VARIABLE: &str = "K0S_UPDATE_PERIOD";
/// Default in upstream's definition. It offers upstream's k0s, which cannot read our datastore.
const UPSTREAM_SERVER: &str = "updates.k0sproject.io";
const FINALIZER: &str = "updateconfig.autopilot.k0sproject.io";

/// `<server>/<channel>/index.yaml`.
#[derive(Deserialize)]
struct Index {
    version: String,
    #[serde(rename = "downloadURLs", default)]
    files: Vec<BTreeMap<String, String>>,
}

/// One UpdateConfig, as long as its specification stays the same.
struct Followed {
    spec: Value,
    asked: Option<Instant>,
    looked: Zoned,
    problem: Reporter,
}

pub async fn run(client: &Client) -> Infallible {
    schema::UPDATE_CONFIG.establish(client).await;
    let configs = schema::UPDATE_CONFIG.objects(client);
    let mut changes = pin!(watcher(configs.clone(), watcher::Config::default()).default_backoff());
    let period =
        std::env::var(PERIOD_VARIABLE).ok().and_then(|text| text.parse::<GoDuration>().ok()?.to_std());
    let period = period.unwrap_or(ASK_EVERY).max(Duration::from_secs(1));
    let mut followed: BTreeMap<String, Followed> = BTreeMap::new();
    loop {
        let listed = configs.list(&ListParams::default()).await.map(|list| list.items);
        for config in listed.iter().flatten() {
            let (name, spec) = (config.name_any(), &config.data["spec"]);
            if config.finalizers() == [FINALIZER] {
                // Upstream's, which nothing here needs.
                configs
                    .patch(
                        &name,
                        &PatchParams::default(),
                        &Patch::Merge(json!({"metadata": {"finalizers": null}})),
                    )
                    .await
                    .ok();
            }
            let mut own =
                followed.remove(&name).filter(|own| own.spec == *spec).unwrap_or_else(|| Followed {
                    spec: spec.clone(),
                    asked: None,
                    looked: Zoned::now(),
                    problem: Reporter::new(format!("UpdateConfig {name}")),
                });
            if let Err(reason) = own.look(client, config, period).await {
                own.problem.report(Severity::Error, reason, "");
            }
            followed.insert(name, own);
        }
        if let Ok(listed) = &listed {
            followed.retain(|name, _| listed.iter().any(|config| config.name_any() == *name));
        }
        tokio::select! {
            Some(_) = changes.next() => {}
            () = sleep(LOOK_EVERY.min(period)), if listed.is_err() || !followed.is_empty() => {}
        }
    }
}

impl Followed {
    async fn look(
        &mut self,
        client: &Client,
        config: &DynamicObject,
        period: Duration,
    ) -> Result<(), String> {
        let (source, now) = (index_of(&self.spec)?, Zoned::now());
        let (strategy, last) =
            (&self.spec["upgradeStrategy"], std::mem::replace(&mut self.looked, now.clone()));
        let is_due = match strategy["type"].as_str().unwrap_or_default() {
            "periodic" => {
                is_in_window(&strategy["periodic"], &now)?
                    && self.asked.is_none_or(|asked| asked.elapsed() >= period)
            }
            "cron" | "" => {
                let cron = strategy["cron"].as_str().filter(|cron| !cron.is_empty()).unwrap_or("@hourly");
                let schedule: Schedule =
                    cron.parse().map_err(|reason| format!("upgradeStrategy.cron is {cron:?}: {reason}"))?;
                schedule.next_after(last.timestamp()).is_some_and(|next| next <= now.timestamp())
            }
            other => return Err(format!("upgradeStrategy.type is {other:?}: must be periodic or cron")),
        };
        if is_due {
            self.asked = Some(Instant::now());
            ask(client, config, &source).await?;
            self.problem.resolve();
        }
        Ok(())
    }
}

fn index_of(spec: &Value) -> Result<Source, String> {
    let server = spec["updateServer"].as_str().unwrap_or_default();
    if !server.contains("://") || server.contains(UPSTREAM_SERVER) {
        return Err(
            "updateServer must be the URL of a server with releases of this k0s: there is no default"
                .to_owned(),
        );
    }
    let channel = spec["channel"].as_str().filter(|channel| !channel.is_empty()).unwrap_or("stable");
    Ok(Source::parse(server)
        .map_err(|reason| format!("updateServer: {reason}"))?
        .child(&format!("{channel}/index.yaml")))
}

/// A window may reach past midnight.
fn is_in_window(periodic: &Value, now: &Zoned) -> Result<bool, String> {
    let field = |name: &str| periodic[name].as_str().unwrap_or_default();
    let wrong = |name: &str, example: &str| {
        format!("upgradeStrategy.periodic.{name} is {}: write it as in {example}", periodic[name])
    };
    let start = Time::strptime("%H:%M", field("startTime")).map_err(|_| wrong("startTime", "03:00"))?;
    let length = field("length")
        .parse::<GoDuration>()
        .ok()
        .and_then(|length| length.to_std())
        .ok_or_else(|| wrong("length", "2h"))?;
    let days: Vec<&str> =
        periodic["days"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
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

async fn ask(client: &Client, config: &DynamicObject, source: &Source) -> Result<(), String> {
    let reason = |error| api::reason(&error);
    let secret = Api::<Secret>::namespaced(client.clone(), "kube-system")
        .get_opt("update-server-token")
        .await
        .map_err(reason)?;
    let token = secret.and_then(|secret| String::from_utf8(secret.data?.remove("token")?.0).ok());
    let content = source.read(token.as_deref().map(str::trim)).await.map_err(|error| with_causes(&error))?;
    let index = text::decode(&content).ok().and_then(|text| serde_saphyr::from_str::<Index>(&text).ok());
    let index = index.ok_or_else(|| format!("{source} is no channel file with version and downloadURLs"))?;
    let offered = Release::parse(&index.version)
        .ok_or_else(|| format!("{source} has the version {:?}", index.version))?;

    let plans = schema::PLAN.objects(client);
    let last = plans.get_opt(NAME).await.map_err(reason)?;
    let mut plan = DynamicObject::new(NAME, &schema::PLAN.resource());
    if let Some(last) = &last {
        let commands = last.data["spec"]["commands"].as_array().into_iter().flatten();
        let mut versions =
            commands.flat_map(|command| ["k0supdate", "airgapupdate"].map(|name| &command[name]["version"]));
        if last.data["status"]["state"] != "Completed" || versions.any(|version| *version == index.version) {
            return Ok(());
        }
        plan.metadata = last.metadata.clone();
    }
    if offered <= Release::own() {
        return Ok(());
    }
    plan.annotations_mut().extend(
        config.annotations().get_key_value(TIMEOUT).map(|(name, value)| (name.clone(), value.clone())),
    );
    let commands = commands(&config.data["spec"]["planSpec"], &index, source);
    plan.data = json!({"spec": {"id": index.version, "timestamp": signal::now(), "commands": commands}});
    tracing::info!("{source} offers {}: making a Plan for it", index.version);
    match last {
        Some(_) => plans.replace(NAME, &PostParams::default(), &plan).await,
        None => plans.create(&PostParams::default(), &plan).await,
    }
    .map(drop)
    .map_err(reason)
}

/// The commands of `planSpec` with the files of the release. Without any, all machines are upgraded.
fn commands(plan_spec: &Value, index: &Index, source: &Source) -> Vec<Value> {
    let all = json!({"discovery": {"selector": {}}});
    let given = plan_spec["commands"].as_array().filter(|commands| !commands.is_empty()).cloned();
    let mut commands = given
        .unwrap_or_else(|| vec![json!({"k0supdate": {"targets": {"controllers": all, "workers": all}}})]);
    for command in &mut commands {
        for (name, url, sha256) in
            [("k0supdate", "k0s", "k0sSha256"), ("airgapupdate", "airgapBundle", "airgapSha256")]
        {
            let Some(command) = command.get_mut(name).filter(|command| command.is_object()) else { continue };
            (command["version"], command["platforms"]) = (index.version.as_str().into(), json!({}));
            for file in &index.files {
                let (Some(os), Some(arch), Some(url)) = (file.get("os"), file.get("arch"), file.get(url))
                else {
                    continue;
                };
                command["platforms"][format!("{os}-{arch}")] =
                    json!({"url": source.resolve(url), "sha256": file.get(sha256)});
            }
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
        let at = |time: &str| is_in_window(&periodic, &format!("2026-12-{time}[UTC]").parse().unwrap());
        let found =
            ["26T22:59", "26T23:00", "27T00:59", "27T01:00", "27T23:30"].map(|time| at(time).unwrap());
        assert_eq!(found, [false, true, true, false, false]);
        for (field, value) in [("days", json!(["Sat"])), ("startTime", json!("11pm")), ("length", json!("2"))]
        {
            let mut wrong = periodic.clone();
            wrong[field] = value;
            assert!(is_in_window(&wrong, &Zoned::now()).unwrap_err().contains(field));
        }
    }

    #[test]
    fn files_may_be_named_relative_to_the_channel_and_upstreams_server_is_refused() {
        let source = index_of(&json!({"updateServer": "https://example.com/k0s/"})).unwrap();
        let text = "{version: v1, downloadURLs: [{os: linux, arch: arm, k0s: ../k0s-arm, k0sSha256: ab}]}";
        let commands = commands(&Value::Null, &serde_saphyr::from_str(text).unwrap(), &source);
        assert_eq!(
            commands[0]["k0supdate"]["platforms"],
            json!({"linux-arm": {"url": "https://example.com/k0s/k0s-arm", "sha256": "ab"}})
        );
        for spec in [json!({}), json!({"updateServer": format!("https://{UPSTREAM_SERVER}")})] {
            assert!(index_of(&spec).unwrap_err().contains("there is no default"));
        }
    }
}
