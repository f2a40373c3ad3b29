//! `k0s history`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::Value;
use worker::host::executables::SearchPath;

use super::target::{PointFlags, TargetFlags, past};
use super::{LogFlags, PathFlags, instance, print};
use crate::backup::catalog::{Point, shown};
use crate::config::document;
use crate::history::{self, Decoder, Name, Selection, State, manifest};

/// Resources that others refer to, in the order in which `kubectl apply` must get them.
const FIRST: [&str; 5] = [
    "namespaces",
    "customresourcedefinitions.apiextensions.k8s.io",
    "serviceaccounts",
    "secrets",
    "configmaps",
];

#[derive(Debug, Args)]
pub struct History {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Directory with the Kubernetes executables, which decode the objects [default: that of the running k0s]
    #[arg(long, value_name = "DIR", global = true)]
    bin_dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show which objects have changed, and when
    List {
        #[command(flatten)]
        objects: Objects,
        /// An age such as 2h, or a time
        #[arg(long, value_name = "TIME", default_value = "1h")]
        since: String,
    },
    /// Print objects as they were, as YAML for kubectl apply
    Show {
        #[command(flatten)]
        objects: Objects,
        #[command(flatten)]
        point: PointFlags,
        /// Print the values of Secrets; otherwise each Secret is a comment
        #[arg(long)]
        show_secrets: bool,
    },
    /// Compare objects at two times
    Diff {
        #[command(flatten)]
        objects: Objects,
        /// The earlier time, or an age such as 2h
        #[arg(long, value_name = "TIME", visible_aliases = ["since", "at"])]
        from: String,
        /// The later time [default: the newest state]
        #[arg(long, value_name = "TIME", visible_alias = "until")]
        to: Option<String>,
        /// Print the values of Secrets
        #[arg(long)]
        show_secrets: bool,
    },
}

#[derive(Debug, Args)]
struct Objects {
    /// Such as deploy/web or cm,svc [default: all but events, leases and, in show and diff, objects that Kubernetes makes from others]
    #[arg(value_name = "KIND[/NAME]")]
    object: Option<String>,
    /// Namespace of the objects [default: all]
    #[arg(short, long)]
    namespace: Option<String>,
    /// A directory or s3://bucket/prefix [default: spec.backup.target]
    #[arg(long)]
    target: Option<String>,
    /// Archive of `k0s backup list` to begin with [default: the newest that fits]
    #[arg(long, value_name = "NAME")]
    archive: Option<String>,
    #[command(flatten)]
    flags: TargetFlags,
}

impl History {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let mut located = instance::locate(self.paths.choices())?;
        located.paths.bin_dir = self.bin_dir.map(std::path::absolute).transpose()?.or(located.paths.bin_dir);
        let (Command::List { objects, .. } | Command::Show { objects, .. } | Command::Diff { objects, .. }) =
            &self.command;
        let (reader, catalog) = objects.flags.open(objects.target.as_deref(), &located)?;
        let selection = Selection { namespace: objects.namespace.clone(), object: objects.object.clone() };
        // /tmp is often in memory.
        let scratch = std::env::var_os("TMPDIR").map_or(PathBuf::from("/var/tmp"), PathBuf::from);
        let state = |point| {
            let state =
                history::state(&reader, &catalog, (point, objects.archive.as_deref()), &selection, &scratch)?;
            eprintln!(
                "the last change that the target has by then is of {}, revision {}",
                shown(state.reached.0),
                state.reached.1
            );
            anyhow::Ok(state)
        };
        let printer = |shows_secrets: bool| {
            anyhow::Ok(Printer {
                decoder: Decoder::start(&SearchPath::of(&located.paths))?,
                shows_secrets,
                shows_derived: objects.object.is_some(),
            })
        };
        match &self.command {
            Command::List { since, .. } => {
                let row = |[time, revision, verb, namespace, object]: [&str; 5]| {
                    print(&format!("{time:<25}  {revision:>10}  {verb:<7}  {namespace:<15}  {object}\n"))
                };
                let since = past("--since", since)?;
                row(["TIME", "REVISION", "CHANGE", "NAMESPACE", "OBJECT"])?;
                history::changes(
                    &reader,
                    &catalog,
                    (since, objects.archive.as_deref()),
                    &selection,
                    |change| {
                        let Name { resource, namespace, name } = &change.name;
                        let namespace = if namespace.is_empty() { "-" } else { namespace };
                        row([
                            &shown(change.time),
                            &change.revision.to_string(),
                            change.verb,
                            namespace,
                            &format!("{resource}/{name}"),
                        ])
                    },
                )
            }
            Command::Show { point, show_secrets, .. } => {
                printer(*show_secrets)?.show(&state(point.point()?)?)
            }
            Command::Diff { from, to, show_secrets, .. } => {
                let (from, to) = (past("--from", from)?, to.as_ref().map(|to| past("--to", to)).transpose()?);
                // `--since 1d` is a fair question to a target that is an hour old.
                let oldest = catalog.archives_of(objects.archive.as_deref()).ok().map(|all| all[0].time);
                let from = match oldest.filter(|oldest| from < *oldest && to.is_none_or(|to| to >= *oldest)) {
                    Some(oldest) => {
                        tracing::warn!("the target begins at {}: comparing from there", shown(oldest));
                        oldest
                    }
                    None => from,
                };
                printer(*show_secrets)?
                    .diff(&state(Point::Time(from))?, &state(to.map_or(Point::Newest, Point::Time))?)
            }
        }
    }
}

struct Printer {
    decoder: Decoder,
    shows_secrets: bool,
    shows_derived: bool,
}

fn yaml(object: &Value) -> String {
    object.as_object().map(document::write).unwrap_or_default()
}

impl Printer {
    /// Null if the object does not exist or is left out.
    fn object(&mut self, state: &State, name: &Name) -> anyhow::Result<Value> {
        let Some(value) = state.values.get(name) else { return Ok(Value::Null) };
        match self.decoder.decode(name, value, &state.keyring)? {
            Ok(mut object) if self.shows_derived || !manifest::is_derived(&object) => {
                manifest::clean(&mut object);
                return Ok(object);
            }
            Ok(_) => {}
            Err(reason) => tracing::warn!("{name} is left out: {reason}"),
        }
        Ok(Value::Null)
    }

    fn show(&mut self, state: &State) -> anyhow::Result<()> {
        ensure!(
            !state.values.is_empty(),
            "no such object existed at that time: `k0s history list` shows the kinds, and when objects were created and deleted"
        );
        let mut names: Vec<&Name> = state.values.keys().collect();
        names.sort_by_key(|name| {
            FIRST.iter().position(|first| *first == name.resource).unwrap_or(FIRST.len())
        });
        for name in names {
            let mut object = self.object(state, name)?;
            if !self.shows_secrets && manifest::hide_values(&mut object, &Value::Null) {
                // Applied as it is, it would destroy the values.
                tracing::warn!("{name} is only a comment: --show-secrets prints it");
                print(&yaml(&object).lines().map(|line| format!("# {line}\n")).collect::<String>())?;
            } else if !object.is_null() {
                print(&format!("---\n{}", yaml(&object)))?;
            }
        }
        Ok(())
    }

    fn diff(&mut self, earlier: &State, later: &State) -> anyhow::Result<()> {
        let names: BTreeSet<&Name> = earlier.values.keys().chain(later.values.keys()).collect();
        for name in names.into_iter().filter(|name| earlier.values.get(name) != later.values.get(name)) {
            let (mut old, mut new) = (self.object(earlier, name)?, self.object(later, name)?);
            if !self.shows_secrets {
                manifest::hide_values(&mut new, &old);
                manifest::hide_values(&mut old, &Value::Null);
            }
            let [from, to] = [earlier, later].map(|state| format!("{name}\t{}", shown(state.reached.0)));
            print(
                &similar::TextDiff::from_lines(&yaml(&old), &yaml(&new))
                    .unified_diff()
                    .header(&from, &to)
                    .to_string(),
            )?;
        }
        Ok(())
    }
}
