//! `k0s sysinfo`: prints the pre-flight checks, one per line.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{ArgAction, Args, ValueEnum};
use worker::host::paths::{DEFAULT_DATA_DIR, PathChoices};
use worker::preflight::{self, Category, Finding, Roles, Scope};

use super::screen::{Page, Screen, Tone};
use super::usage::parse_bool;
use super::{LogFlags, instance, output};
use crate::config::{PEER_PORT, Source};
use crate::run::check::surroundings;

#[derive(Debug, Args)]
pub struct Sysinfo {
    /// Check the requirements of a controller
    #[arg(long, action = ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "true", default_missing_value = "true", value_parser = parse_bool)]
    controller: bool,
    /// Check the requirements of a worker
    #[arg(long, action = ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "true", default_missing_value = "true", value_parser = parse_bool)]
    worker: bool,
    /// Data directory whose file system is checked
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Output format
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
        let mut findings = preflight::examine(roles, &data_dir, Scope::Everything);
        findings.extend(of_surroundings(roles, data_dir));
        match (self.output, Screen::of(std::io::stdout())) {
            (Format::Text, Some(screen)) => output::print_page(&page(&findings, screen)),
            (Format::Text, None) => super::print(&text(&findings)),
            (Format::Json, _) => {
                super::print(&(serde_json::to_string_pretty(&findings).context("cannot write JSON")? + "\n"))
            }
            (Format::Yaml, _) => {
                super::print(&serde_saphyr::to_string(&findings).context("cannot write YAML")?)
            }
        }?;
        if findings.iter().any(Finding::is_failure) {
            bail!("sysinfo failed");
        }
        Ok(())
    }
}

/// Checks the routes, the firewall and containerd's programs. It uses the configuration of the running controller, or else the
/// default file. A worker that has joined has no configuration. On such a worker, it is `k0s status` that compares the routes with
/// the cluster's address ranges.
fn of_surroundings(roles: Roles, data_dir: PathBuf) -> Vec<Finding> {
    const BGP_PORT: u16 = 179;
    let located =
        instance::locate(PathChoices { data_dir: Some(data_dir.clone()), ..PathChoices::default() }).ok();
    let located = located
        .filter(|found| found.paths.pki("admin.crt").exists() || !found.paths.kubelet_kubeconfig().exists());
    let spec = located.and_then(|found| found.config(&Source::Default).ok()).map(|config| config.spec);
    let of_controller = spec.iter().filter(|_| roles.controller).flat_map(|spec| {
        [spec.api.port.get(), spec.konnectivity.agent_port.get(), spec.api.k0s_api_port.get(), PEER_PORT]
    });
    let ports: Vec<u16> = of_controller
        .chain([surroundings::KUBELET_PORT, BGP_PORT].into_iter().filter(|_| roles.worker))
        .collect();
    let finding = |path: &str, name: &str, warning: Option<String>| Finding {
        path: vec![path.to_owned()],
        display_name: name.to_owned(),
        prop: String::new(),
        category: if warning.is_some() { Category::Warning } else { Category::Pass },
        message: warning.unwrap_or_default(),
        error: None,
    };
    let all = [
        spec.as_ref()
            .map(|spec| finding("routes", "Routes beside the cluster's ranges", surroundings::overlap(spec))),
        super::is_root()
            .then(|| finding("firewall", "Firewall", surroundings::dropped(&data_dir, &ports, roles.worker))),
        roles.worker.then(|| {
            finding(
                "containerd:programs",
                "Programs that containerd's settings name",
                surroundings::missing_programs(&data_dir),
            )
        }),
    ];
    all.into_iter().flatten().collect()
}

/// Returns the summary line with the counts, and the findings to repeat below that line: first the warnings, then the failures.
fn summary(findings: &[Finding]) -> (String, Vec<&Finding>) {
    let (failures, warnings): (Vec<&Finding>, Vec<&Finding>) = findings
        .iter()
        .filter(|finding| finding.category != Category::Pass)
        .partition(|finding| finding.is_failure());
    let passed = findings.len() - warnings.len() - failures.len();
    let counts =
        format!("Summary: {passed} passed, {} with a warning, {} failed", warnings.len(), failures.len());
    (counts, [warnings, failures].concat())
}

/// The findings form a tree: each check is below its parent, indented by two spaces.
fn indent(finding: &Finding) -> usize {
    2 * finding.path.len().saturating_sub(1)
}

fn text(findings: &[Finding]) -> String {
    let (counts, repeated) = summary(findings);
    let mut text: String =
        findings.iter().map(|finding| format!("{}{finding}\n", " ".repeat(indent(finding)))).collect();
    text += &format!("\n{counts}\n");
    text.extend(repeated.iter().map(|finding| format!("  {finding}\n")));
    text
}

fn page(findings: &[Finding], screen: Screen) -> Page {
    let tone = |finding: &Finding| match finding.category {
        Category::Pass => Tone::Good,
        Category::Warning => Tone::Warning,
        Category::Rejected | Category::Error => Tone::Bad,
    };
    let spans = |finding: &Finding| {
        let line = finding.to_string();
        let (name, result) = line.split_at(finding.display_name.len() + ":".len());
        [Tone::Plain.of(name), tone(finding).of(result)]
    };
    let (counts, repeated) = summary(findings);
    let mut page = Page::new(screen);
    findings.iter().for_each(|finding| page.entry(indent(finding), &spans(finding)));
    page.blank();
    page.sentences(&[repeated.last().map_or(Tone::Good, |worst| tone(worst)).of(counts)]);
    repeated.iter().for_each(|finding| page.entry(2, &spans(finding)));
    page
}
