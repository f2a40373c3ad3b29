//! Checks whether this host can run a node. `k0s sysinfo` shows the results, and every start runs the checks first.
//!
//! Invariant: the checks only read. Each gives one [`Finding`], and a node starts unless a check rejects the host or ends in an
//! error. The names and limits are upstream's, except that cgroup version 1 is a warning (`docs/reference/differences.md`). `host`
//! queries the system, while `cgroups` and `kernel_config` read what the kernel offers to containers.

mod cgroups;
mod containerd;
mod file_system;
mod host;
mod kernel_config;
mod surroundings;

use std::fmt;
use std::path::Path;

use serde::Serialize;

use crate::role::containerd::named_programs::Settings;

/// The roles that a host is checked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Roles {
    pub controller: bool,
    pub worker: bool,
}

/// Scope of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Requirements of a node.
    Start,
    /// Requirements of a node, and also the kernel options that only some networks and services use.
    Everything,
}

/// Result of one check. The fields are those of `k0s sysinfo -o json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// Identifies the check. The parent of `[a, b]` is the check `[a]`.
    pub path: Vec<String>,
    pub display_name: String,
    /// The value that was found.
    pub prop: String,
    pub message: String,
    pub category: Category,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Category {
    Pass,
    Warning,
    Rejected,
    /// The check could not be made.
    Error,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "pre-flight checks failed, check out `k0s sysinfo`: {}; --ignore-pre-flight-checks starts k0s anyway",
    .0.join("; ")
)]
pub struct PreflightError(Vec<String>);

/// Runs every check for `roles`. `data_dir` need not exist.
pub fn examine(roles: Roles, data_dir: &Path, scope: Scope) -> Vec<Finding> {
    let mut findings = Findings(Vec::new());
    host::check(&mut findings, roles, data_dir, scope);
    let kernel_config = kernel_config::KernelConfig::load();
    if roles.worker {
        cgroups::check(&mut findings, kernel_config.as_ref());
    }
    kernel_config::check(&mut findings, kernel_config.as_ref(), roles, scope);
    findings.0
}

/// Describes each program that is named in containerd's settings but is missing on this machine.
#[doc(hidden)]
pub fn missing_programs(data_dir: &Path) -> Vec<String> {
    Settings::read()
        .missing_runtimes(&[data_dir.join("bin")])
        .into_iter()
        .map(|missing| missing.message)
        .collect()
}

/// Runs the checks before a start, and logs warnings and ignored failures.
///
/// # Errors
/// When a check failed, unless `ignore` is set.
pub fn before_start(roles: Roles, data_dir: &Path, ignore: bool) -> Result<(), PreflightError> {
    let findings = examine(roles, data_dir, Scope::Start);
    let (failed, passed): (Vec<Finding>, Vec<Finding>) = findings.into_iter().partition(Finding::is_failure);
    for warning in passed.iter().filter(|finding| finding.category == Category::Warning) {
        tracing::warn!("pre-flight check: {warning}");
    }
    if failed.is_empty() {
        return Ok(());
    }
    if !ignore {
        return Err(PreflightError(failed.iter().map(ToString::to_string).collect()));
    }
    for failure in failed {
        tracing::error!("pre-flight check failed and is ignored: {failure}");
    }
    Ok(())
}

impl Finding {
    pub fn is_failure(&self) -> bool {
        matches!(self.category, Category::Rejected | Category::Error)
    }
}

/// Formats a finding like `Total memory: 512.0 MiB (warning: 1.0 GiB recommended)`.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.display_name)?;
        if let Some(error) = &self.error {
            return write!(f, "error: {error}");
        }
        if !self.prop.is_empty() {
            write!(f, "{} ", self.prop)?;
        }
        match self.message.as_str() {
            "" => write!(f, "({})", self.category),
            message => write!(f, "({}: {message})", self.category),
        }
    }
}

impl fmt::Display for Category {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Category::Pass => "pass",
            Category::Warning => "warning",
            Category::Rejected => "rejected",
            Category::Error => "error",
        })
    }
}

/// Outcome of a check, without the name of the check.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Outcome {
    category: Category,
    prop: String,
    message: String,
    error: Option<String>,
}

impl Outcome {
    fn new(category: Category, prop: impl ToString, message: impl ToString) -> Outcome {
        Outcome { category, prop: prop.to_string(), message: message.to_string(), error: None }
    }

    fn pass(prop: impl ToString) -> Outcome {
        Outcome::new(Category::Pass, prop, "")
    }

    fn warning(prop: impl ToString, message: impl ToString) -> Outcome {
        Outcome::new(Category::Warning, prop, message)
    }

    fn rejected(prop: impl ToString, message: impl ToString) -> Outcome {
        Outcome::new(Category::Rejected, prop, message)
    }

    fn error(error: impl ToString) -> Outcome {
        Outcome { error: Some(error.to_string()), ..Outcome::new(Category::Error, "", "") }
    }
}

/// The findings so far, in the order of the checks.
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, path: &[&str], display_name: impl ToString, outcome: Outcome) {
        let Outcome { category, prop, message, error } = outcome;
        self.0.push(Finding {
            path: path.iter().map(ToString::to_string).collect(),
            display_name: display_name.to_string(),
            prop,
            message,
            category,
            error,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_read_as_upstreams() {
        let mut findings = Findings(Vec::new());
        findings.add(&["memory"], "Total memory", Outcome::warning("512.0 MiB", "1.0 GiB recommended"));
        findings.add(&["os", "procfs"], "/proc file system", Outcome::pass("mounted"));
        findings.add(&["disk"], "Disk", Outcome::error("no such device"));
        let shown: Vec<String> = findings.0.iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            [
                "Total memory: 512.0 MiB (warning: 1.0 GiB recommended)",
                "/proc file system: mounted (pass)",
                "Disk: error: no such device",
            ]
        );
        let json = serde_json::to_value(&findings.0[1]).unwrap();
        let expected = serde_json::json!({
            "path": ["os", "procfs"], "displayName": "/proc file system", "prop": "mounted", "message": "",
            "category": "pass", "error": null,
        });
        assert_eq!(json, expected);
    }
}
