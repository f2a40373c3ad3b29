//! Scripts for OpenRC.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use worker::host::files::FileError;

use super::{Definition, OOM_SCORE_ADJUST, ServiceError, output, run};

/// The base name that upstream's k0s gives its log files. Existing configurations of log shippers and logrotate expect this name.
const UPSTREAM_LOG: &str = "k0s";
const RUNLEVEL: &str = "default";
/// This directory has a subdirectory for each runlevel, with symlinks to the runlevel's services.
const RUNLEVELS: &str = "/etc/runlevels";

/// Returns the script that makes `supervise-daemon` keep k0s running.
///
/// Its `stop` signals k0s and waits. k0s then stops its components in order, and kills those that do not exit. Pods keep running.
pub fn script(definition: &Definition) -> String {
    let name = definition.role.service_name();
    let arguments: Vec<String> = definition.arguments.iter().map(|word| evaluated(word)).collect();
    let paths = definition.mounted_paths();
    let directories: BTreeSet<&Path> =
        paths.iter().flat_map(|path| path.ancestors()).filter(|path| path.parent().is_some()).collect();
    let directories: Vec<String> =
        directories.iter().map(|path| quoted(&path.display().to_string())).collect();
    let executable = definition.executable.display().to_string();
    let is_plain = executable.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let variable = |(name, value): &(String, String)| format!("export {name}={}\n", quoted(value));
    let [log, errors] = logs(name).map(|path| path.display().to_string());
    format!(
        "#!/sbin/openrc-run\n\
         description={description}\n\
         {environment}\
         supervisor=supervise-daemon\n\
         # The words are quoted once more, because openrc-run evaluates these variables.\n\
         command={executable}\n\
         command_args={arguments}\n\
         output_log={log}\n\
         error_log={errors}\n\
         respawn_delay=10\n\
         respawn_max=0\n\
         retry=TERM/{stop_seconds}/KILL/5\n\
         rc_ulimit=\"${{rc_ulimit:--n 1048576}}\"\n\
         \n\
         depend() {{\n\
         \tneed cgroups\n\
         \tuse net dns logger localmount netmount\n\
         \tafter firewall\n\
         }}\n\
         \n\
         start_pre() {{\n\
         \tfor k0s_path in {directories}; do\n\
         \t\tif fstabinfo --quiet \"$k0s_path\" && ! mountinfo --quiet \"$k0s_path\"; then\n\
         \t\t\teerror \"$k0s_path is in /etc/fstab but is not mounted\"\n\
         \t\t\treturn 1\n\
         \t\tfi\n\
         \tdone\n\
         \t# The logs have two names. A file of an earlier installation stays where it is.\n\
         \t[ -e {log} ] || ln -sf {UPSTREAM_LOG}.log {log}\n\
         \t[ -e {errors} ] || ln -sf {UPSTREAM_LOG}.err {errors}\n\
         \t# k0s inherits it. A container may forbid it.\n\
         \techo {OOM_SCORE_ADJUST} 2>/dev/null >/proc/self/oom_score_adj || true\n\
         }}\n",
        directories = directories.join(" "),
        stop_seconds = definition.stop_within.as_secs(),
        description = quoted(definition.role.description()),
        environment = definition.environment.iter().map(variable).collect::<String>(),
        executable = quoted(&if is_plain { executable } else { evaluated(&executable) }),
        arguments = quoted(&arguments.join(" ")),
    )
}

/// Reads the arguments of the command in a script.
pub fn arguments(script: &str) -> Option<Vec<String>> {
    let quoted = script.lines().find_map(|line| line.strip_prefix("command_args="))?;
    shlex::split(&shlex::split(quoted)?.concat())
}

/// Files that the service's output goes to.
fn logs(name: &str) -> [PathBuf; 2] {
    ["log", "err"].map(|suffix| format!("/var/log/{name}.{suffix}").into())
}

/// Quotes a word for the shell.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Quotes a word for a shell variable that is split at spaces and then evaluated. Empty quotes are put between adjacent spaces, so
/// that the splitting does not merge them.
fn evaluated(word: &str) -> String {
    quoted(word).replace("  ", " '' ").replace("  ", " '' ")
}

pub fn enable(name: &str) -> Result<(), ServiceError> {
    run("rc-update", &["add", name, RUNLEVEL])
}

/// Removes the service from the runlevels that contain it. `rc-update --all` would fail for each of the other runlevels.
pub fn disable(name: &str) -> Result<(), ServiceError> {
    let runlevels = Path::new(RUNLEVELS);
    for runlevel in fs::read_dir(runlevels).map_err(FileError::on("read", runlevels))? {
        let runlevel = runlevel.map_err(FileError::on("read", runlevels))?;
        if runlevel.path().join(name).is_symlink() {
            run("rc-update", &["delete", name, &runlevel.file_name().to_string_lossy()])?;
        }
    }
    Ok(())
}

pub fn is_active(name: &str) -> Result<bool, ServiceError> {
    Ok(output("rc-service", &[name, "status"])?.status.success())
}

pub fn call(name: &str, action: &str) -> Result<(), ServiceError> {
    run("rc-service", &[name, action])
}

pub fn remove_logs(name: &str) -> Result<(), ServiceError> {
    let is_own =
        |(link, file): &(PathBuf, PathBuf)| fs::read_link(link).is_ok_and(|target| file.ends_with(target));
    let linked: Vec<_> =
        logs(name).into_iter().zip(logs(UPSTREAM_LOG)).filter(is_own).map(|(_, file)| file).collect();
    for file in linked.into_iter().chain(logs(name)) {
        match fs::remove_file(&file) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(FileError::on("remove", &file)(error).into());
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::Role;
    use super::*;

    #[test]
    fn words_survive_the_script_and_its_evaluation() {
        let definition = Definition {
            role: Role::Worker,
            executable: "/k 0s/k0s".into(),
            arguments: vec!["worker".into(), r#"--labels=it's   "$HOME" \"#.into()],
            environment: vec![("SECRET".into(), "a'b $c".into())],
            ..super::super::tests::definition()
        };
        // Read the script and evaluate the command line, as openrc-run does.
        let shell = format!(
            "{}\neval printf \"'%s\\n'\" $command $command_args; echo \"$SECRET\"",
            script(&definition)
        );
        let output = Command::new("sh").args(["-c", &shell]).output().unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            "/k 0s/k0s\nworker\n--labels=it's   \"$HOME\" \\\na'b $c\n"
        );
        assert_eq!(arguments(&script(&definition)), Some(definition.arguments));
    }

    #[test]
    fn start_needs_the_mounts_of_fstab() {
        let script = script(&Definition {
            needed_paths: vec!["/big disk/k0s".into()],
            ..super::super::tests::definition()
        });
        let starts = |mounted: &str| {
            let helpers = format!(
                r#"fstabinfo() {{ [ "$2" = "/big disk" ]; }}; mountinfo() {{ {mounted}; }}; eerror() {{ :; }}; ln() {{ :; }}"#
            );
            Command::new("sh")
                .args(["-c", &format!("{script}\n{helpers}; start_pre")])
                .status()
                .unwrap()
                .success()
        };
        assert!(starts("true") && !starts("false"));
    }

    #[test]
    fn logs_have_upstreams_names_unless_they_exist() {
        let dir = tempfile::tempdir().unwrap();
        let script = script(&Definition { role: Role::Worker, ..super::super::tests::definition() })
            .replace("/var/log/", "");
        let shell = format!(
            "{script}\nfstabinfo() {{ false; }}; start_pre; echo new | tee -a $output_log >>$error_log"
        );
        fs::write(dir.path().join("k0sworker.err"), "old\n").unwrap();
        assert!(Command::new("sh").args(["-c", &shell]).current_dir(&dir).status().unwrap().success());
        let texts = ["k0s.log", "k0sworker.log", "k0sworker.err"]
            .map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
        assert_eq!(texts, ["new\n", "new\n", "old\nnew\n"]);
    }
}
