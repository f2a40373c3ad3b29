//! Finds programs that are named in the settings of containerd or of the pod network, but are missing on this machine. containerd
//! starts without these programs, so a successful start does not reveal the mistake.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use toml::Table;

use super::drop_ins;
use crate::host::executables::in_path;

const CONFIG: &str = "/etc/k0s/containerd.toml";
const DROP_INS: &str = "/etc/k0s/containerd.d";
const NETWORKS: &str = "/etc/cni/net.d";
const PLUGINS: &str = "/opt/cni/bin";
/// Programs that come with k0s.
const OWN: [&str; 2] = ["runc", "containerd-shim-runc-v2"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    pub message: String,
    /// False if only pods of a certain runtime class need the program.
    pub stops_all_pods: bool,
}

/// containerd's configuration files, in the order in which containerd reads them.
pub(crate) struct Settings(Vec<(PathBuf, Table)>);

/// Returns the section `name` of every plugin in a file, because plugin names differ between versions of the file format.
pub(super) fn sections<'a>(file: &'a Table, name: &'a str) -> impl Iterator<Item = &'a toml::Value> {
    file.get("plugins")
        .and_then(toml::Value::as_table)
        .into_iter()
        .flat_map(Table::values)
        .filter_map(move |plugin| plugin.get(name))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

impl Settings {
    pub fn read() -> Settings {
        let main = (PathBuf::from(CONFIG), drop_ins::read(Path::new(CONFIG)));
        let files = [main].into_iter().chain(drop_ins::find(Path::new(DROP_INS)));
        Settings(files.filter_map(|(path, text)| Some((path, text.ok()?.parse().ok()?))).collect())
    }

    /// Programs are searched in `directories` and in PATH.
    pub fn missing_runtimes(&self, directories: &[PathBuf]) -> Vec<Missing> {
        let exists = |program: &String| {
            OWN.contains(&program.as_str())
                || in_path(program).is_some()
                || directories.iter().any(|directory| is_executable(&directory.join(program)))
        };
        let all = || {
            self.0
                .iter()
                .flat_map(|(path, file)| sections(file, "containerd").map(move |section| (path, section)))
        };
        let default = all()
            .filter_map(|(_, section)| section.get("default_runtime_name")?.as_str())
            .last()
            .unwrap_or("runc");
        // A later file replaces the value of an earlier one.
        let mut named = std::collections::BTreeMap::new();
        for (path, section) in all() {
            for (name, runtime) in
                section.get("runtimes").and_then(toml::Value::as_table).into_iter().flatten()
            {
                named.extend(
                    programs_of(runtime)
                        .into_iter()
                        .enumerate()
                        .filter_map(|(kind, program)| Some(((name, kind), (program?, path)))),
                );
            }
        }
        let missing = named.into_iter().filter(|(_, (program, _))| !exists(program));
        missing.map(|((name, _), (program, path))| Missing {
            message: format!("{} names the program {program} for the runtime {name}, but that program is missing or not executable", path.display()),
            stops_all_pods: name == default,
        }).collect()
    }

    /// Describes the first missing CNI plugin of the network that containerd uses. The check is skipped if the user has CNI
    /// settings of their own, because those settings may name other directories.
    pub fn missing_plugin(&self) -> Option<String> {
        if self.0.iter().any(|(_, file)| sections(file, "cni").next().is_some()) {
            return None;
        }
        let files = fs::read_dir(NETWORKS).ok()?.flatten().map(|entry| entry.path());
        let file = files
            .filter(|file| {
                file.extension().is_some_and(|end| end == "conflist" || end == "conf" || end == "json")
            })
            .min()?;
        let network: serde_json::Value = serde_json::from_slice(&fs::read(&file).ok()?).ok()?;
        let plugins = network["plugins"].as_array().into_iter().flatten().chain([&network]);
        let names = plugins
            .flat_map(|plugin| [&plugin["type"], &plugin["ipam"]["type"]])
            .filter_map(serde_json::Value::as_str);
        let plugin = names.map(|name| Path::new(PLUGINS).join(name)).find(|plugin| !is_executable(plugin))?;
        Some(format!(
            "{} names the plugin {}, but that plugin is missing or not executable",
            file.display(),
            plugin.display()
        ))
    }
}

/// The shim of a runtime, and the program that the shim runs.
fn programs_of(runtime: &toml::Value) -> [Option<String>; 2] {
    let text =
        |value: Option<&toml::Value>| value?.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let shim = |kind: String| match kind.rsplit('.').collect::<Vec<_>>()[..] {
        [version, name, ..] if !kind.contains('/') => format!("containerd-shim-{name}-{version}"),
        _ => kind,
    };
    [
        text(runtime.get("runtime_path")).or(text(runtime.get("runtime_type")).map(shim)),
        text(runtime.get("options").and_then(|options| options.get("BinaryName"))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shims_and_runtimes_are_looked_for_under_their_last_names() {
        let file = |text: &str| {
            (PathBuf::from("a.toml"), format!("[plugins.cri.containerd]\n{text}").parse().unwrap())
        };
        let settings = Settings(vec![
            file(
                "runtimes.gpu = {runtime_type = 'io.containerd.runc.v2', options.BinaryName = '/absent/gpu'}\nruntimes.runc.options.BinaryName = 'absent'",
            ),
            file(
                "default_runtime_name = 'gpu'\nruntimes.runc.options.BinaryName = '/bin/sh'\nruntimes.vm.runtime_type = 'io.containerd.absent.v1'",
            ),
        ]);
        let missing = settings.missing_runtimes(&["/absent".into()]);
        let found: Vec<_> = missing
            .iter()
            .map(|found| (found.message.split(' ').nth(4).unwrap(), found.stops_all_pods))
            .collect();
        assert_eq!(found, [("/absent/gpu", true), ("containerd-shim-absent-v1", false)]);
    }
}
