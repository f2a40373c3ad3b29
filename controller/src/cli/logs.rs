//! `k0s logs`: prints the log files of this machine's k0s, whether it runs or not.

use std::collections::VecDeque;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use worker::host::logs::reader::{self, Reader};

use super::output::for_stdout;
use super::{LogFlags, PathFlags};

/// Interval at which `--follow` looks for new lines.
const FOLLOW_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct Logs {
    /// Component whose lines are shown, such as k0s, kubelet or kube-apiserver [default: all, merged by time]
    component: Option<String>,
    /// Keep printing new lines
    #[arg(short, long)]
    follow: bool,
    /// Begin with the last N lines [default: all]
    #[arg(short = 'n', long, visible_alias = "tail", value_name = "N")]
    lines: Option<usize>,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

impl Logs {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let directory = super::instance::locate(self.paths.clone().choices())?.paths.logs_dir();
        let shown = directory.display();
        let known = match reader::components(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("{shown} does not exist: k0s has not run here yet, or it ran with another --data-dir")
            }
            known => known.with_context(|| format!("cannot read {shown}"))?,
        };
        if let Some(component) = self.component.as_ref().filter(|&name| !known.contains(name)) {
            bail!(
                "{component:?} has no log in {shown}. These components have a log: {}. For pods, use `k0s kubectl logs`",
                Vec::from_iter(known).join(", ")
            );
        }
        match self.print(&directory) {
            // A closed pipe is not an error, as in `k0s logs | head`.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            printed => printed.with_context(|| format!("cannot print the log in {shown}")),
        }
    }

    fn print(&self, directory: &Path) -> io::Result<()> {
        let mut output = BufWriter::new(io::stdout().lock());
        let mut reader = Reader::new(directory);
        let mut lines_max = self.lines;
        loop {
            let components = match &self.component {
                Some(component) => [component.clone()].into(),
                None => reader::components(directory)?,
            };
            components.iter().try_for_each(|component| reader.look_for(component))?;
            let mut last = VecDeque::new();
            while let Some(line) = reader.next_line()? {
                last.push_back(line);
                match lines_max {
                    Some(max) if last.len() > max => drop(last.pop_front()),
                    Some(_) => {}
                    None => last.drain(..).try_for_each(|line| output.write_all(&for_stdout(&line)))?,
                }
            }
            last.iter().try_for_each(|line| output.write_all(&for_stdout(line)))?;
            output.flush()?;
            if !self.follow {
                return Ok(());
            }
            lines_max = None;
            std::thread::sleep(FOLLOW_EVERY);
        }
    }
}
