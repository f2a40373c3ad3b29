//! `k0s fetch`: gets the programs and images for a k0s binary that was built without them, for example by `cargo install`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use clap::Args;
use payload::Payload;
use worker::host::executables::{self, IMAGES};
use worker::host::files::{self, Access};
use worker::host::ownership::{Purpose, Share};
use worker::host::paths::Paths;

use super::{LogFlags, PathFlags};
use crate::config::release;
use crate::upgrade::artifacts::expected;
use crate::upgrade::download::{self, Source};

/// The directory of the crate that this program was built from. `cargo install --git` keeps it among cargo's own files.
const SOURCE_DIR: &str = env!("K0S_SOURCE_DIR");

#[derive(Debug, Args)]
pub struct Fetch {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// URL or directory with the files of this release [default: build them from the pinned Go modules, which needs Go and cargo]
    #[arg(value_name = "ADDRESS")]
    address: Option<String>,
}

impl Fetch {
    pub fn run(self) -> anyhow::Result<()> {
        files::use_usual_umask();
        self.logs.install();
        ensure!(
            !executables::has_programs_inside(),
            "there is nothing to fetch, because this k0s binary already includes its programs"
        );
        let paths = Paths::resolve(self.paths.choices(), super::is_root())?;
        Purpose::Data.of(&paths.data_dir).claim(Access::new(0o755))?;
        check_replaceable(&paths)?;
        let fetched = paths.fetched_dir();
        let scratch = tempfile::tempdir_in(&paths.data_dir)
            .with_context(|| format!("cannot write to {}", paths.data_dir.display()))?;
        let new = scratch.path().join("programs");
        files::ensure_directory(&new.join("images"), Access::new(0o755))?;
        match &self.address {
            Some(address) => {
                let address = Source::parse(address).map_err(anyhow::Error::msg)?;
                super::runtime()?.block_on(from_release(&address, &paths, &new))?;
            }
            None => build(&new)?,
        }
        if fetched.exists() {
            fs::rename(&fetched, scratch.path().join("old"))
                .with_context(|| format!("cannot replace {}", fetched.display()))?;
        }
        fs::rename(&new, &fetched).with_context(|| format!("cannot create {}", fetched.display()))?;
        executables::link_images(&fetched, &paths)?;
        eprintln!(
            "the programs and images are in {}; start a cluster with: k0s controller --single",
            fetched.display()
        );
        Ok(())
    }
}

/// Refuses to replace the directory of fetched programs if k0s has not created it: the data directory may be shared with other
/// files, and that directory may have existed before k0s began to use it.
fn check_replaceable(paths: &Paths) -> anyhow::Result<()> {
    let fetched = paths.fetched_dir();
    if let Some(Share::Names { except }) = Purpose::Data.of(&paths.data_dir).marked()
        && except.iter().any(|name| fetched.ends_with(name))
    {
        ensure!(
            !fetched.exists() || fetched.join(IMAGES).exists(),
            "{} has files that k0s did not make, and this command would delete them: move them away, or name another directory with \
             --data-dir",
            fetched.display()
        );
    }
    Ok(())
}

async fn from_release(address: &Source, paths: &Paths, dir: &Path) -> anyhow::Result<()> {
    let get = async |name: &str, to: &Path| {
        let source = address.child(&format!("{name}-{}-{}", release::K0S, release::architecture()));
        download::verified(&source, Some(&source.published_checksum().await?), &paths.release_key(), to)
            .await
            .map(|()| source)
    };
    let bundle = dir.with_file_name("k0s");
    let source = get("k0s", &bundle).await?;
    Payload::open(&bundle)?
        .context("the k0s binary at this address does not include the programs")?
        .unpack(dir)?;
    let version = Command::new(dir.join(payload::PROGRAM))
        .arg("version")
        .output()
        .with_context(|| format!("cannot run {source}"))?;
    let version = String::from_utf8_lossy(&version.stdout);
    ensure!(
        version.trim() == release::K0S,
        "{source} is {:?}, not the release that its file name says: check the address",
        version.trim()
    );
    let images = dir.join(IMAGES);
    expected::bundle(&get("k0s-airgap-bundle", &images).await?, &images, "", paths)
        .await
        .map_err(anyhow::Error::msg)
}

fn build(dir: &Path) -> anyhow::Result<()> {
    const WAY_OUT: &str = "give the URL or directory of a release: `k0s fetch ADDRESS`";
    let Some(checkout) = Path::new(SOURCE_DIR).parent().filter(|checkout| checkout.join("xtask").is_dir())
    else {
        bail!("the sources that this k0s was built from are gone: {WAY_OUT}");
    };
    eprintln!("building Kubernetes and the images; on two cores the first time takes a quarter of an hour");
    let status = Command::new("cargo").args(["xtask", "programs"]).arg(dir).current_dir(checkout).status();
    let status = status.with_context(|| {
        format!(
            "cannot run cargo: put cargo and go into PATH (sudo env \"PATH=$PATH\" k0s fetch), or {WAY_OUT}"
        )
    })?;
    ensure!(status.success(), "the build has failed ({status}): see above, or {WAY_OUT}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datastore::tests::Machine;

    #[test]
    fn the_programs_of_the_user_are_not_replaced() {
        let machine = Machine::without_keys();
        let paths = &machine.paths;
        fs::create_dir_all(paths.fetched_dir().join("mine")).unwrap();
        fs::write(paths.data_dir.join("notes"), "").unwrap();
        Purpose::Data.of(&paths.data_dir).claim(Access::new(0o755)).unwrap();
        assert!(check_replaceable(paths).unwrap_err().to_string().contains("move them away"));
        fs::rename(paths.fetched_dir(), paths.data_dir.join("moved")).unwrap();
        check_replaceable(paths).unwrap();
    }
}
