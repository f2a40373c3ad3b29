//! Decides which stacks exist: writes k0s' own manifests, reads all manifests, and declares the stacks that have changed.
//!
//! Invariant: a stack is deleted only if this controller has seen its directory disappear, or if it is one of k0s's own stacks
//! and was disabled. Another controller's manifests may be missing here, and their objects must survive a change of leader.
//! One of k0s's own stacks is declared only once its files are up to date. The files may remain from an earlier time when this
//! controller was the leader, and may then be older than the objects in the cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::own::{self, File, Own};
use crate::cluster::addons::{self, CALICO, CALICO_DEFINITIONS, bootstrap_rbac, calico};
use crate::cluster::configuration;
use crate::cluster::context::Context;
use crate::cluster::manifests::applier::summary;
use crate::cluster::manifests::backlog::{Edition, Stack};
use crate::cluster::manifests::{self, Changes, Content, Files};
use crate::config;
use crate::kubernetes::reconcile::{Decision, Failure, Memory, Part, Subject, Watches};
use crate::os::blocking::blocking;

const OWN: &str = "manifests of k0s";
const ALL: &str = "manifests";

const PLAN_LOOK_EVERY: Duration = Duration::from_secs(10);

pub struct Sources {
    cx: Context,
    /// The files that are not applied, with the reason.
    ignored: Memory<BTreeMap<PathBuf, &'static str>>,
}

pub struct Facts {
    /// A message for each ignored file that is probably meant to be applied.
    unapplied: Vec<String>,
    own: Result<Own, Failure>,
    found: Result<BTreeMap<String, Files>, Failure>,
    built_in: Vec<(String, Source)>,
    declared: BTreeMap<String, Stack>,
    /// False with `--disable-components=applier-manager`.
    applies_files: bool,
    /// True if upstream's Pushgateway manifest is left over. Its stack is kept: the user may have objects in its namespace.
    has_pushgateway: bool,
    waits_for_plan: bool,
}

/// Origin of a stack's objects.
#[derive(Debug, Clone)]
pub enum Source {
    BuiltIn(fn() -> Vec<Value>),
    Files(Arc<Files>),
    /// The stack must not exist.
    Gone,
}

pub enum Step {
    Write(Vec<File>),
    Declare(Vec<(String, Source)>),
}

impl Sources {
    pub fn new(cx: Context, watches: &mut Watches) -> Sources {
        let mut has_workloads = cx.backlog.has_workloads.subscribe();
        watches.after(async move { drop(has_workloads.wait_for(|has| *has).await) });
        watches.value(&cx.desired);
        watches.value(&cx.images);
        watches.value(&cx.backlog.read_again);
        watches.on(Changes::below(cx.settings.paths.manifests_dir()));
        Sources { cx, ignored: Memory::default() }
    }

    async fn read(&self) -> Result<BTreeMap<String, Files>, Failure> {
        let directory = self.cx.settings.paths.manifests_dir();
        let found = blocking(move || manifests::read(&directory))
            .await
            // The manifests directory may reappear without the user's stacks. That must not count as a removal of those stacks.
            .inspect_err(|_| self.cx.backlog.mark_away())
            .map_err(|error| format!("{error}: {}", error.source))?;
        let mut ignored = self.ignored.get();
        for (path, why) in found
            .ignored
            .iter()
            .filter(|(path, _)| !ignored.contains_key(*path) && !looks_like_manifest(path))
        {
            tracing::warn!("{} is not applied: {why}", path.display());
        }
        *ignored = found.ignored;
        Ok(found.stacks)
    }
}

/// Returns true for a file that is probably meant as a manifest. If it is ignored, the status shows it. Other ignored files,
/// such as a README, are only logged.
fn looks_like_manifest(path: &std::path::Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yml")
}

impl Part for Sources {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::error(ALL)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let settings = &self.cx.settings;
        let mut built_in = Vec::new();
        let is_declared = self.cx.backlog.stacks.borrow().contains_key(bootstrap_rbac::STACK);
        let waits_for_plan = !is_declared
            && !settings.disables("system-rbac")
            && !settings.disables("autopilot")
            && bootstrap_rbac::serves_upstreams_plan(&self.cx.client).await?;
        if !settings.disables("system-rbac") && !waits_for_plan {
            built_in.push((bootstrap_rbac::STACK.to_owned(), Source::BuiltIn(bootstrap_rbac::objects)));
        }
        if settings.has_dynamic_config {
            built_in.push((
                configuration::DEFINITION_STACK.to_owned(),
                Source::BuiltIn(|| vec![config::definition()]),
            ));
        }
        let own = own::wanted(&self.cx).await;
        let found = self.read().await;
        let declared = self.cx.backlog.stacks.borrow().clone();
        let gateway = settings.paths.manifests_dir().join("metrics/pushgateway.yaml");
        let mut gateway = found.iter().filter_map(|found| found.get("metrics")?.bytes(&gateway));
        let has_pushgateway = gateway.any(|text| String::from_utf8_lossy(text).contains("k0s-pushgateway"));
        let ignored = self.ignored.get().clone().into_iter().filter(|(path, _)| looks_like_manifest(path));
        Ok(Facts {
            unapplied: ignored
                .map(|(path, why)| format!("{} is not applied: {why}", path.display()))
                .collect(),
            waits_for_plan,
            has_pushgateway,
            own,
            found,
            built_in,
            declared,
            applies_files: !settings.disables("applier-manager"),
        })
    }

    fn decide(
        Facts {
            own,
            found,
            built_in: mut stacks,
            declared,
            applies_files,
            has_pushgateway,
            waits_for_plan,
            unapplied,
        }: Facts,
        decision: &mut Decision<Step>,
    ) {
        decision.again_after = waits_for_plan.then_some(PLAN_LOOK_EVERY);
        let is_written = |file: &File| {
            let of_stack = found.as_ref().ok().and_then(|found| found.get(file.stack));
            of_stack.and_then(|files| files.bytes(&file.path)) == file.text.as_ref().map(String::as_bytes)
        };
        let outdated: Vec<_> =
            own.iter().flat_map(|own| &own.files).filter(|file| !is_written(file)).cloned().collect();
        match &own {
            Ok(own) if !own.problems.is_empty() => {
                decision.problem(Subject::error(OWN), own.problems.join("; "))
            }
            Ok(_) | Err(Failure::Unknown) => {}
            Err(failure) => decision.failed(Subject::warning(OWN), failure.clone()),
        }
        for message in unapplied.into_iter().filter(|_| applies_files) {
            decision.problem(
                Subject::warning("ignored manifests").key(&message).remedy("rename or remove the file"),
                message,
            );
        }
        if has_pushgateway {
            let remedy = "scrape the metrics of each controller instead, then delete <data>/manifests/metrics, \
                which deletes the namespace k0s-system";
            decision.problem(
                Subject::warning("k0s-pushgateway").remedy(remedy),
                "is left over from upstream k0s, and gets no metrics",
            );
        }
        match found {
            _ if !applies_files => {}
            Ok(found) => stacks.extend(from_files(found, own.as_ref().ok(), &declared)),
            Err(failure) => {
                decision.failed(Subject::error(ALL).remedy("all stacks stay as they are"), failure)
            }
        }
        stacks.retain(|(name, source)| {
            let has_changed =
                declared.get(name).is_none_or(|stack| stack.inherits || stack.edition != source.edition());
            // An unreadable stack is not applied. Pass it on anyway, so that the status shows why it is unreadable.
            let is_unreadable = matches!(source, Source::Files(files) if files.is_unreadable());
            has_changed && (is_unreadable || !outdated.iter().any(|file| file.stack == name))
        });
        if !outdated.is_empty() {
            decision.step(Subject::error(OWN), Step::Write(outdated));
        }
        if !stacks.is_empty() {
            decision.step(Subject::error(ALL), Step::Declare(stacks));
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Write(files) => {
                // Writing recreates the manifests directory without the user's stacks. That must not count as a removal of those stacks.
                if !self.cx.settings.paths.manifests_dir().exists() {
                    self.cx.backlog.mark_away();
                }
                let files = files.clone();
                let written: Vec<_> = blocking(move || {
                    files.iter().map(|file| manifests::write(&file.path, file.text.as_deref())).collect()
                })
                .await;
                // Request the next round now. The inotify events would start it too, but only after a second without changes.
                self.cx
                    .backlog
                    .read_again
                    .send_if_modified(|()| written.iter().flatten().any(|has_changed| *has_changed));
                let errors = written.into_iter().filter_map(Result::err);
                summary(&errors.map(|error| format!("{error}: {}", error.source)).collect::<Vec<_>>())
            }
            Step::Declare(stacks) => {
                let parsed = stacks
                    .clone()
                    .into_iter()
                    .map(|(name, source)| (name.clone(), source.edition(), source.content(&name)));
                self.cx.backlog.declare(blocking(move || parsed.collect()).await);
                Ok(())
            }
        }
    }
}

/// Returns the stacks to declare: first those of k0s, then those of the user, then those that must not exist.
fn from_files(
    mut found: BTreeMap<String, Files>,
    own: Option<&Own>,
    declared: &BTreeMap<String, Stack>,
) -> Vec<(String, Source)> {
    let owns_calico = own.is_none_or(|own| own.owns_calico);
    let is_own = |stack: &str| {
        addons::STACKS.contains(&stack) || owns_calico && [CALICO, CALICO_DEFINITIONS].contains(&stack)
    };
    let mut stacks = Vec::new();
    if owns_calico {
        // Ignore the files that upstream k0s has left in this stack. Calico's CRDs are applied from memory.
        found.remove(CALICO_DEFINITIONS);
    }
    if own.is_some_and(|own| own.runs_calico) {
        stacks.push((CALICO_DEFINITIONS.to_owned(), Source::BuiltIn(calico::definitions)));
    }
    let seen =
        declared.iter().filter(|(name, stack)| matches!(stack.edition, Edition::Files(_)) && !is_own(name));
    let gone = seen
        .map(|(name, _)| name.as_str())
        .chain(own.into_iter().flat_map(|own| own.turned_off.iter().map(|name| &**name)));
    let gone: Vec<_> =
        gone.filter(|name| !found.contains_key(*name)).map(|name| (name.to_owned(), Source::Gone)).collect();
    let (of_k0s, of_user): (Vec<_>, Vec<_>) = found.into_iter().partition(|(name, _)| is_own(name));
    let known = of_k0s.into_iter().filter(|_| own.is_some()).chain(of_user);
    stacks.extend(known.map(|(name, files)| (name, Source::Files(Arc::new(files)))).chain(gone));
    stacks
}

impl Source {
    fn edition(&self) -> Edition {
        match self {
            Source::BuiltIn(_) => Edition::BuiltIn,
            Source::Files(files) => Edition::Files(files.checksum()),
            Source::Gone => Edition::Gone,
        }
    }

    fn content(&self, stack: &str) -> Content {
        match self {
            Source::BuiltIn(objects) => Content::built_in(stack, objects()),
            Source::Files(files) => files.content(stack),
            Source::Gone => Content::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(step: &Step) -> String {
        let Step::Declare(stacks) = step else { return "write".to_owned() };
        let signed = stacks.iter().map(|(name, source)| {
            format!("{}{name}", if matches!(source, Source::Gone) { '-' } else { '+' })
        });
        format!("[{}]", signed.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn own_stacks_wait_for_their_files_and_only_a_stack_that_was_seen_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = |stack| directory.path().join(stack).join("a.yaml");
        for stack in ["app", "coredns"] {
            manifests::write(&path(stack), Some("old")).unwrap();
        }
        let read = || manifests::read(directory.path()).unwrap().stacks;
        for (wanted, seen, is_readable, expected) in [
            (None, "kubeproxy", true, &["[+app]"][..]),
            (None, "app", true, &[]),
            (Some("old"), "web", true, &["[+coredns +app -web -kubeproxy]"]),
            (Some("new"), "app", true, &["write", "[-kubeproxy]"]),
            (None, "web", false, &["manifests: unreadable"]),
        ] {
            let file = File { stack: "coredns", path: path("coredns"), text: wanted.map(str::to_owned) };
            let own = wanted
                .map(|_| Own { files: vec![file], turned_off: ["kubeproxy"].into(), ..Own::default() })
                .ok_or(Failure::Unknown);
            let declared = [(
                seen.to_owned(),
                Stack::new(0, Edition::Files(read()["app"].checksum()), Content::default()),
            )]
            .into();
            let found = is_readable.then(read).ok_or(Failure::Lasting("unreadable".to_owned()));
            Decision::of::<Sources>(Facts {
                own,
                found,
                built_in: Vec::new(),
                declared,
                applies_files: true,
                waits_for_plan: false,
                has_pushgateway: false,
                unapplied: Vec::new(),
            })
            .check(name, expected);
        }
    }
}
