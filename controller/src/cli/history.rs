//! `k0s history`.

mod printer;
mod source;

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use kube::Client;
use worker::host::executables::SearchPath;

use self::printer::Printer;
use self::source::HistorySource;
use super::instance::{self, Located};
use super::target::{ChoiceFlags, PointFlags, TargetFlags, past};
use super::{LogFlags, PathFlags, print, status};
use crate::backup::history::undo::{self, Undo};
use crate::backup::history::{Decoder, Name, Selection, Served, State};
use crate::backup::names::shown;
use crate::backup::route::Point;
use crate::config::Source;
use crate::kubernetes::api_client;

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
        /// Show the changes since this time, or since an age such as 2h
        #[arg(long, value_name = "TIME", default_value = "1h")]
        since: String,
    },
    /// Print objects as they were, as YAML for kubectl apply
    Show {
        #[command(flatten)]
        objects: Objects,
        #[command(flatten)]
        point: PointFlags,
        /// Print the values of Secrets. Without this flag, each Secret is printed as a comment, with its values hidden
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
    /// Restore objects to an earlier state. No object is deleted
    #[command(group = clap::ArgGroup::new("when").args(["at", "at_revision"]).required(true))]
    Undo {
        #[command(flatten)]
        objects: Objects,
        #[command(flatten)]
        point: PointFlags,
        /// Only show the differences
        #[arg(long)]
        dry_run: bool,
        /// Print the values of Secrets
        #[arg(long)]
        show_secrets: bool,
    },
}

#[derive(Debug, Args)]
struct Objects {
    /// Objects to select, such as deploy/web or cm,svc [default: all except events and leases; only `list` includes objects that
    /// Kubernetes derives from others]
    #[arg(value_name = "KIND[/NAME]")]
    object: Option<String>,
    /// Namespace of the objects [default: all]
    #[arg(short, long)]
    namespace: Option<String>,
    /// The backup target to read: a directory or s3://bucket/prefix [default: the local history, unless spec.backup is continuous]
    #[arg(long)]
    target: Option<String>,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    flags: TargetFlags,
}

impl History {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let mut located = instance::locate(self.paths.choices())?;
        located.paths.bin_dir = self.bin_dir.map(std::path::absolute).transpose()?.or(located.paths.bin_dir);
        let (Command::List { objects, .. }
        | Command::Show { objects, .. }
        | Command::Diff { objects, .. }
        | Command::Undo { objects, .. }) = &self.command;
        let source = HistorySource::open(
            objects.target.as_deref(),
            &objects.flags,
            objects.choice.choice(),
            &located,
        )?;
        let selection = Selection { namespace: objects.namespace.clone(), object: objects.object.clone() };
        let query = Query { located, source, selection };
        match &self.command {
            Command::List { since, .. } => query.list(past("--since", since)?),
            Command::Show { point, show_secrets, .. } => query.show(point.point()?, *show_secrets),
            Command::Diff { from, to, show_secrets, .. } => query.diff(
                past("--from", from)?,
                to.as_ref().map(|to| past("--to", to)).transpose()?,
                *show_secrets,
            ),
            Command::Undo { point, dry_run, show_secrets, .. } => {
                query.undo(point.point()?, *dry_run, *show_secrets)
            }
        }
    }
}

struct Query<'a> {
    located: Located,
    source: HistorySource<'a>,
    selection: Selection,
}

impl Query<'_> {
    fn state(&self, point: Point, is_wanted: fn(&Selection, &Name) -> bool) -> anyhow::Result<State> {
        let state = self.source.state(point, |name| is_wanted(&self.selection, name))?;
        let limit = if matches!(point, Point::Newest) { "" } else { " up to that time" };
        eprintln!(
            "the last change in {}{limit} was at {}, revision {}",
            self.source.name(),
            shown(state.reached.0),
            state.reached.1
        );
        Ok(state)
    }

    fn check_found(&self, state: &State) -> anyhow::Result<()> {
        ensure!(
            state.values.keys().any(|name| self.selection.has(name)),
            "no such object existed at that time: `k0s history list` shows the kinds, and when objects were created and deleted"
        );
        Ok(())
    }

    fn printer(&self, shows_secrets: bool) -> anyhow::Result<Printer> {
        let decoder = Decoder::start(&SearchPath::of(&self.located.paths))?;
        Ok(Printer { decoder, shows_secrets, shows_derived: self.selection.object.is_some() })
    }

    /// Returns a client of the API server of the controller on this machine.
    fn client(&self) -> anyhow::Result<Client> {
        // Fail if k0s is not running, because the API's address must come from the configuration of the running k0s.
        status::of(&self.located)?;
        let api = self.located.config(&Source::Default)?.spec.api;
        self.source.runtime().block_on(async {
            let client = api_client::admin(&self.located.paths, &api)?;
            client.apiserver_version().await.context("the API server does not answer")?;
            Ok(client)
        })
    }

    fn list(&self, since: Timestamp) -> anyhow::Result<()> {
        let is_terminal = std::io::stdout().is_terminal();
        let row = |[time, revision, verb, manager, namespace, object]: [&str; 6]| {
            let manager = if is_terminal { format!("{manager:<23}  ") } else { String::new() };
            print(&format!("{time:<25}  {revision:>10}  {verb:<7}  {manager}{namespace:<15}  {object}\n"))
        };
        row(["TIME", "REVISION", "CHANGE", "BY", "NAMESPACE", "OBJECT"])?;
        self.source.changes(since, &self.selection, |change| {
            let manager = change.manager.replace(char::is_control, "?");
            let Name { resource, namespace, name } = &change.name;
            let namespace = if namespace.is_empty() { "-" } else { namespace };
            row([
                &shown(change.time),
                &change.revision.to_string(),
                change.verb,
                if manager.is_empty() { "-" } else { &manager },
                namespace,
                &format!("{resource}/{name}"),
            ])
        })
    }

    fn show(&self, point: Point, shows_secrets: bool) -> anyhow::Result<()> {
        let mut printer = self.printer(shows_secrets)?;
        let state = self.state(point, Selection::has)?;
        self.check_found(&state)?;
        let served = self.client().ok().map(Served::new);
        printer.show(&state, |name, object| {
            if let Some(Err(reason)) =
                served.as_ref().map(|served| self.source.runtime().block_on(served.fit(name, object)))
            {
                tracing::warn!("the API server might reject {name}: {reason}");
            }
        })
    }

    fn diff(&self, mut from: Timestamp, to: Option<Timestamp>, shows_secrets: bool) -> anyhow::Result<()> {
        // Accept `--since 1d` even if the history is only an hour old, and compare from its beginning.
        if let Some(oldest) = self.source.beginning()?
            && from < oldest
            && to.is_none_or(|to| to >= oldest)
        {
            tracing::warn!("{} begins at {}: comparing from there", self.source.name(), shown(oldest));
            from = oldest;
        }
        let [earlier, later] = [Point::Time(from), to.map_or(Point::Newest, Point::Time)];
        self.printer(shows_secrets)?
            .diff(&self.state(earlier, Selection::has)?, &self.state(later, Selection::has)?)
    }

    fn undo(&self, point: Point, is_dry: bool, shows_secrets: bool) -> anyhow::Result<()> {
        let client = self.client()?;
        let mut printer = self.printer(shows_secrets)?;
        let state = self.state(point, undo::may_need)?;
        self.check_found(&state)?;
        let mut undo =
            Undo::plan(self.source.runtime(), client, (&state, &mut printer.decoder), &self.selection)?;
        for step in &undo.steps {
            printer.difference(&step.name, step.difference.clone(), ["now", &shown(state.reached.0)])?;
        }
        drop(printer);
        match undo.steps.len() {
            0 => eprintln!("there is nothing to put back"),
            count if is_dry => eprintln!("objects that would be put back: {count}"),
            // A closed pipe must not end the undo halfway.
            _ => undo.run(|name, verb| drop(print(&format!("{name}: {verb}\n")))),
        }
        undo.left.iter().for_each(|(name, reason)| eprintln!("{name}: {reason}"));
        ensure!(is_dry || undo.left.is_empty(), "objects that could not be put back: {}", undo.left.len());
        Ok(())
    }
}
