//! `k0s sysinfo`: the pre-flight checks, one a line.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{ArgAction, Args, ValueEnum};
use worker::host::paths::DEFAULT_DATA_DIR;
use worker::preflight::{self, Category, Finding, Roles, Scope};

use super::LogFlags;
use super::usage::parse_bool;

#[derive(Debug, Args)]
pub struct Sysinfo {
    /// Check what a controller needs
    #[arg(long, action = ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "true", default_missing_value = "true", value_parser = parse_bool)]
    controller: bool,
    /// Check what a worker needs
    #[arg(long, action = ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "true", default_missing_value = "true", value_parser = parse_bool)]
    worker: bool,
    /// Data directory whose file system is checked
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: Format,
    #[command(flatten)]
    logs: LogFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    Text,
    Json,
    Yaml,
}

impl Sysinfo {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let roles = Roles { controller: self.controller, worker: self.worker };
        let data_dir = std::path::absolute(&self.data_dir).context("--data-dir")?;
        let findings = preflight::examine(roles, &data_dir, Scope::Everything);
        super::print(&match self.output {
            Format::Text => text(&findings) + &summary(&findings),
            Format::Json => serde_json::to_string_pretty(&findings).context("cannot write JSON")? + "\n",
            Format::Yaml => serde_saphyr::to_string(&findings).context("cannot write YAML")?,
        })?;
        if findings.iter().any(Finding::is_failure) {
            bail!("sysinfo failed");
        }
        Ok(())
    }
}

/// Repeats what has not passed, with the failures last.
fn summary(findings: &[Finding]) -> String {
    let (failures, warnings): (Vec<&Finding>, Vec<&Finding>) = findings
        .iter()
        .filter(|finding| finding.category != Category::Pass)
        .partition(|finding| finding.is_failure());
    let lines: String = warnings.iter().chain(&failures).map(|finding| format!("  {finding}\n")).collect();
    let passed = findings.len() - warnings.len() - failures.len();
    format!(
        "\nSummary: {passed} passed, {} with a warning, {} failed\n{lines}",
        warnings.len(),
        failures.len()
    )
}

/// A check stands below its parent, indented by two blanks.
fn text(findings: &[Finding]) -> String {
    let line =
        |finding: &Finding| format!("{}{finding}\n", "  ".repeat(finding.path.len().saturating_sub(1)));
    findings.iter().map(line).collect()
}
