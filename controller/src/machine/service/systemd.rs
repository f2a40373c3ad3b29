//! Units for systemd.

use std::path::PathBuf;

use super::{Definition, OOM_SCORE_ADJUST, ServiceError, output, run};

const SYSTEMCTL: &str = "systemctl";

/// The unit that runs k0s.
///
/// `Type=exec` makes the unit active as soon as k0s runs. It must not wait for readiness, because a controller may need the other
/// controllers to become ready, and tools start them one by one.
///
/// `KillMode=process` sends the stop signal only to k0s, which stops its components in order. Pods keep running, as they do while
/// k0s is upgraded. `Delegate` is set because k0s and the kubelet create their own cgroups below the unit's cgroup.
pub fn unit(definition: &Definition) -> String {
    let name = definition.executable.display().to_string();
    // systemd replaces variables in the arguments, but not in the program's path.
    let arguments = definition.arguments.iter().map(|word| quoted(word, "$$"));
    let command: Vec<String> = std::iter::once(quoted(&name, "$")).chain(arguments).collect();
    let mount = |path: &PathBuf| {
        let path = path.display().to_string();
        let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
        format!("RequiresMountsFor={}\n", if is_plain { path } else { quoted(&path, "$") })
    };
    let variable = |(name, value): &(String, String)| {
        // Variables are not replaced in these lines, so a dollar sign stands for itself.
        format!("Environment={}\n", quoted(&format!("{name}={value}"), "$"))
    };
    format!(
        "[Unit]\n\
         Description={description}\n\
         ConditionFileIsExecutable={executable}\n\
         Wants=network-online.target\n\
         After=network-online.target\n\
         {mounts}\
         StartLimitIntervalSec=5\n\
         StartLimitBurst=10\n\
         \n\
         [Service]\n\
         Type=exec\n\
         ExecStart={command}\n\
         {environment}\
         Restart=always\n\
         RestartSec=10\n\
         KillMode=process\n\
         Delegate=yes\n\
         TimeoutStopSec={stop_seconds}\n\
         OOMScoreAdjust={OOM_SCORE_ADJUST}\n\
         LimitNOFILE=1048576\n\
         TasksMax=infinity\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        description = definition.role.description(),
        executable = name.replace('%', "%%"),
        mounts = definition.mounted_paths().iter().map(mount).collect::<String>(),
        stop_seconds = definition.stop_within.as_secs(),
        command = command.join(" "),
        environment = definition.environment.iter().map(variable).collect::<String>(),
    )
}

/// Quotes a word for a unit file. Each dollar sign is written as `dollar`.
fn quoted(word: &str, dollar: &str) -> String {
    let mut quoted = String::from("\"");
    for c in word.chars() {
        match c {
            '\\' => quoted.push_str("\\\\"),
            '"' => quoted.push_str("\\\""),
            '%' => quoted.push_str("%%"),
            '$' => quoted.push_str(dollar),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}

/// Reads the arguments of the command in a unit.
pub fn arguments(unit: &str) -> Option<Vec<String>> {
    let unit = unit.replace("\\\n", " ");
    let command = unit.lines().rev().find_map(|line| line.strip_prefix("ExecStart="))?;
    let words = shlex::split(command)?.into_iter().skip(1);
    Some(words.map(|word| word.replace("%%", "%").replace("$$", "$")).collect())
}

pub fn enable(name: &str) -> Result<(), ServiceError> {
    reload()?;
    run(SYSTEMCTL, &["enable", name])
}

pub fn disable(name: &str) -> Result<(), ServiceError> {
    run(SYSTEMCTL, &["disable", name])
}

pub fn reload() -> Result<(), ServiceError> {
    run(SYSTEMCTL, &["daemon-reload"])
}

pub fn is_active(name: &str) -> Result<bool, ServiceError> {
    let output = output(SYSTEMCTL, &["is-active", name])?;
    // The state is also `activating` while systemd waits to restart the service after a failure.
    let state = String::from_utf8_lossy(&output.stdout);
    Ok(["active", "activating", "reloading", "deactivating"].contains(&state.trim()))
}

/// Starts the unit, and does not wait for it. With a unit file from an earlier release, `systemctl start` would otherwise block
/// until the other controllers answer.
pub fn start(name: &str) -> Result<(), ServiceError> {
    run(SYSTEMCTL, &["start", "--no-block", name])
}

pub fn stop(name: &str) -> Result<(), ServiceError> {
    run(SYSTEMCTL, &["stop", name])
}

#[cfg(test)]
mod tests {
    use super::super::Role;
    use super::*;

    #[test]
    fn words_survive_the_unit_file() {
        let definition = Definition {
            role: Role::Controller,
            executable: "/opt/k $0s/k0s".into(),
            arguments: vec!["controller".into(), r#"--x=50% of "$HOME"\"#.into()],
            environment: vec![("PROXY".into(), "http://u:p%24$@h".into())],
            needed_paths: vec!["/50% full/k0s".into()],
            ..super::super::tests::definition()
        };
        let unit = unit(&definition);
        let line = |start: &str| unit.lines().find(|line| line.starts_with(start)).unwrap();
        assert_eq!(
            line("ExecStart="),
            r#"ExecStart="/opt/k $0s/k0s" "controller" "--x=50%% of \"$$HOME\"\\""#
        );
        assert_eq!(line("RequiresMountsFor="), r#"RequiresMountsFor="/50%% full/k0s""#);
        assert_eq!(line("Environment="), r#"Environment="PROXY=http://u:p%%24$@h""#);
        assert_eq!(arguments(&unit), Some(definition.arguments));
    }

    #[test]
    fn arguments_are_read_from_units_of_others() {
        let unit = "[Service]\nExecStart=/usr/local/bin/k0s controller \\\n  --data-dir /data/k0s \"--single=true\"\nRestart=always\n";
        assert_eq!(arguments(unit).unwrap(), ["controller", "--data-dir", "/data/k0s", "--single=true"]);
        assert_eq!(arguments("[Service]\n"), None);
    }
}
