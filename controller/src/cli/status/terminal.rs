//! Lays out `k0s status` and `k0s status components` for a terminal.
//!
//! Invariant: each fact is printed as `Name: value`, as in a pipe, because some scripts run with a terminal.

use worker::status::problems::{Problem, Severity};
use worker::status::{Components, Status};
use worker::supervise::{ComponentStatus, State};

use crate::cli::screen::{Page, Row, Screen, Tone};

/// With fewer columns than this, the table leaves out PID and UPTIME.
const ALL_COLUMNS_FROM: usize = 64;

/// Returns a page with the overall state, the problems, and then the `facts`, one on each line. `role` names this machine's role.
pub fn node(status: &Status, role: &str, facts: &str, screen: Screen) -> Page {
    let mut page = Page::new(screen);
    if let Some(is_ready) = status.ready {
        let (tone, verdict) = verdict(status, role);
        page.sentences(&[tone.of(format!("Ready: {is_ready}")), Tone::Strong.of(format!("({verdict})"))]);
        page.blank();
    }
    for Problem { subject, severity, message, remedy, .. } in &status.problems {
        let tone =
            if matches!(severity, Severity::NotReady | Severity::Error) { Tone::Bad } else { Tone::Warning };
        page.entry(
            0,
            &[tone.of(format!("{}: {subject}:", super::label(*severity))), Tone::Plain.of(message)],
        );
        if !remedy.is_empty() {
            page.entry(2, &[Tone::Strong.of("Remedy:"), Tone::Plain.of(remedy)]);
        }
        page.blank();
    }
    facts.lines().for_each(|fact| page.entry(0, &[Tone::Plain.of(fact)]));
    page
}

fn verdict(status: &Status, role: &str) -> (Tone, String) {
    let count = |severity| status.problems.iter().filter(|problem| problem.severity == severity).count();
    let counted = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let (tone, state) = match (status.ready, count(Severity::Error), count(Severity::Warning)) {
        (Some(true), 0, 0) => (Tone::Good, "is healthy".to_owned()),
        (Some(true), 0, warnings) => (Tone::Good, format!("works, with {}", counted(warnings, "warning"))),
        (Some(true), errors, _) => (Tone::Warning, format!("works, but has {}", counted(errors, "problem"))),
        _ if count(Severity::NotReady) == 0 => (Tone::Warning, "is not ready yet".to_owned()),
        _ => (Tone::Bad, "is not ready".to_owned()),
    };
    (tone, format!("this {role} {state}"))
}

/// Returns a table with one row for each component.
pub fn components(all: &Components, now_unix_seconds: u64, screen: Screen) -> Page {
    let mut page = Page::new(screen);
    if all.components.is_empty() {
        page.sentences(&[Tone::Plain.of("k0s runs no components on this machine at the moment.")]);
        return page;
    }
    let headings =
        ["COMPONENT", "STATE", "RESTARTS", "PID", "UPTIME"].map(|heading| Tone::Strong.of(heading));
    let mut rows = vec![Row { cells: headings.into(), notes: Vec::new() }];
    for component in &all.components {
        let mut row = row(component, now_unix_seconds);
        // The row already shows the newest probe, so probes are listed only if `--max-count` asks for more.
        let probes = all.health_probes.get(&component.name).filter(|probes| probes.len() > 1);
        row.notes.extend(probes.into_iter().flatten().map(|probe| {
            Tone::Faint.of(format!("{}: {}", probe.at, probe.error.as_deref().unwrap_or("healthy")))
        }));
        rows.push(row);
    }
    if screen.columns < ALL_COLUMNS_FROM {
        rows.iter_mut().for_each(|row| row.cells.truncate(3));
    }
    page.table(0, &rows);
    page
}

fn row(component: &ComponentStatus, now_unix_seconds: u64) -> Row {
    let ComponentStatus { name, state, pid, restarts, started_at_unix_seconds, last_exit, reason, .. } =
        component;
    let state = match (state, reason) {
        (State::Ready, None) => Tone::Good.of("ready"),
        (State::Ready, Some(_)) => Tone::Bad.of("unhealthy"),
        (State::Starting, _) => Tone::Warning.of("starting"),
        (state, _) => Tone::Bad.of(state.to_string()),
    };
    let uptime =
        pid.and(*started_at_unix_seconds).map(|started| age(now_unix_seconds.saturating_sub(started)));
    let plain = |value: Option<String>| Tone::Plain.of(value.as_deref().unwrap_or("-"));
    let exit = last_exit.map(|exit| Tone::Faint.of(format!("The previous process {exit}.")));
    Row {
        cells: vec![
            Tone::Plain.of(name),
            state,
            Tone::Plain.of(restarts.to_string()),
            plain(pid.map(|pid| pid.to_string())),
            plain(uptime),
        ],
        notes: reason.iter().map(|reason| Tone::Plain.of(reason)).chain(exit).collect(),
    }
}

fn age(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

#[cfg(test)]
mod tests {
    use worker::supervise::Exit;

    use super::*;

    #[test]
    fn each_component_has_a_row_with_the_reason_of_its_failure() {
        let kubelet = ComponentStatus {
            name: "kubelet".into(),
            state: State::Ready,
            pid: Some(7),
            restarts: 0,
            started_at_unix_seconds: Some(100),
            last_exit: None,
            reason: None,
            checks: Vec::new(),
            last_log_lines: vec!["noise".into()],
        };
        let containerd = ComponentStatus {
            name: "containerd".into(),
            state: State::Backoff,
            pid: None,
            restarts: 3,
            last_exit: Some(Exit::Signal(9)),
            reason: Some("no \x1b[2Janswer".into()),
            ..kubelet.clone()
        };
        let all = Components { components: vec![kubelet, containerd], ..Components::default() };
        let expected = "\
COMPONENT   STATE    RESTARTS  PID  UPTIME
kubelet     ready    0         7    5m
containerd  backoff  3         -    -
  no ?[2Janswer
  The previous process was killed by signal 9.
";
        assert_eq!(components(&all, 400, Screen::PLAIN.at_most(70)).as_str(), expected);
        assert!(
            components(&all, 400, Screen::PLAIN.at_most(40))
                .as_str()
                .starts_with("COMPONENT   STATE    RESTARTS\n")
        );
    }
}
