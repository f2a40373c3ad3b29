//! Installs official release binaries instead of compiling them.
//!
//! Nothing is installed unless every program has the expected SHA-256. That is the digest pinned in `versions.toml`, or else the digest
//! that the server publishes beside the program (which protects against damage, not against a malicious server). Partial downloads
//! of an interrupted call are kept in a separate place, and the next call completes them.
//! curl does the transfer: it knows the user's proxies and certificates, and keeps an HTTP and TLS stack out of xtask.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::{self, Cache};
use crate::cargo;
use crate::versions::{Download, Group};

/// Limit on the number of times that a broken transfer is resumed. A transfer is resumed only if its last attempt received data.
const RESUMPTIONS_MAX: u32 = 20;
/// When `make run` chooses its programs, a server that takes longer than this to answer counts as unreachable.
const PROBE_SECONDS: &str = "4";
/// Exit statuses of curl when the server does not support ranges or the file cannot be completed.
const CANNOT_RESUME: [i32; 2] = [33, 36];
/// End of curl's message when the local file is longer than the server's.
const OUT_OF_RANGE: &str = "returned error: 416";

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error("{url} failed: {reason}")]
    Transfer { url: String, reason: String, cannot_resume: bool },
    #[error(
        "cannot run curl ({0}). Install it (`apt-get install curl`), or compile instead (`cargo xtask kubernetes`)"
    )]
    NoCurl(io::Error),
    #[error("{url} is not a SHA-256 digest: {content:?}")]
    NoDigest { url: String, content: String },
    #[error("{url} has SHA-256 {actual}, expected {expected}; nothing was installed")]
    Mismatch { url: String, actual: String, expected: String },
}

/// Directory with the group's official programs, downloaded now unless the cache has them.
pub fn install(cache: &Cache, group: &Group, base_url: Option<&str>) -> Result<PathBuf> {
    let name = &group.name;
    let download =
        group.download.as_ref().with_context(|| format!("versions.toml has no [groups.{name}.download]"))?;
    let base_url = base_url.unwrap_or(&download.base_url).trim_end_matches('/');
    let arch = Arch::target().name();
    let pins = format!("{:?}", download.sha256);
    let key = cache::key(&[base_url.as_bytes(), group.version.as_bytes(), arch.as_bytes(), pins.as_bytes()]);
    let entry = format!("{name}-official-{key}");
    let fetched = cache.scratch("downloads").join(&entry);
    cache.entry(&entry, |dir| {
        eprintln!("downloading {name} {} from {base_url}", group.version);
        fs::create_dir_all(&fetched).with_context(|| format!("cannot create {}", fetched.display()))?;
        for binary in group.official_programs() {
            let filled = |text: &str| fill(text, group, download, binary);
            let url = format!("{base_url}/{}", filled(&download.path));
            let checksums =
                format!("{base_url}/{}", filled(download.checksums.as_deref().unwrap_or("{path}.sha256")));
            eprintln!("  {binary}");
            let expected = match download.sha256.get(&format!("{arch}/{binary}")) {
                Some(pinned) => pinned.clone(),
                None => published_digest(
                    checksums,
                    url.rsplit('/').next().unwrap_or_default(),
                    &fetched.join("digest"),
                )?,
            };
            let (program, archive) = (fetched.join(binary), fetched.join("archive"));
            fetch_verified(&url, &expected, if download.member.is_some() { &archive } else { &program })?;
            if let Some(member) = &download.member {
                let file =
                    File::create(&program).with_context(|| format!("cannot create {}", program.display()))?;
                cargo::run(Command::new("tar").arg("-xzOf").arg(&archive).arg(filled(member)).stdout(file))?;
            }
            fs::set_permissions(&program, Permissions::from_mode(0o755))
                .with_context(|| format!("cannot chmod {}", program.display()))?;
        }
        for binary in group.official_programs() {
            fs::rename(fetched.join(binary), dir.join(binary))
                .with_context(|| format!("cannot move {binary} to {}", dir.display()))?;
        }
        fs::remove_dir_all(&fetched).with_context(|| format!("cannot remove {}", fetched.display()))
    })
}

/// Fails unless the server sends the checksum of the group's first program within [`PROBE_SECONDS`].
pub fn probe(group: &Group, base_url: &str) -> Result<()> {
    let download = group.download.as_ref().context("the group is not published")?;
    let program = group.official_programs().next().context("the group has no program")?;
    let path = fill(download.checksums.as_deref().unwrap_or("{path}.sha256"), group, download, program);
    let output = Command::new("curl")
        .args(["--fail", "--location", "--silent", "--show-error", "--proto", "=https,http"])
        .args(["--max-time", PROBE_SECONDS, "--output", "/dev/null", "--", &format!("{base_url}/{path}")])
        .output()
        .map_err(DownloadError::NoCurl)?;
    ensure!(output.status.success(), "{}: {}", group.name, String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Replaces the placeholders in a path of `versions.toml`.
fn fill(text: &str, group: &Group, download: &Download, program: &str) -> String {
    text.replace("{path}", &download.path)
        .replace("{version}", &group.version)
        .replace("{arch}", Arch::target().name())
        .replace("{name}", program)
}

fn fetch_verified(url: &str, expected: &str, file: &Path) -> Result<()> {
    if !(file.exists() && complete(url, expected, file)?) {
        fetch(url, file)?;
        let actual = digest_of(file)?;
        if actual != expected {
            remove(file)?;
            return Err(DownloadError::Mismatch { url: url.into(), actual, expected: expected.into() }.into());
        }
    }
    Ok(())
}

/// Completes a partial download that an earlier call has left. Removes the file if the result has the wrong checksum.
fn complete(url: &str, expected: &str, file: &Path) -> Result<bool> {
    if digest_of(file)? == expected {
        return Ok(true);
    }
    match fetch(url, file) {
        Ok(()) if digest_of(file)? == expected => return Ok(true),
        Err(error) if !error.is_about_resuming() => return Err(error.into()),
        _ => {}
    }
    remove(file).map(|()| false)
}

fn digest_of(file: &Path) -> Result<String> {
    let read = || -> io::Result<String> {
        let mut hash = Sha256::new();
        io::copy(&mut File::open(file)?, &mut hash)?;
        Ok(hex::encode(hash.finalize()))
    };
    read().with_context(|| format!("cannot read {}", file.display()))
}

fn remove(file: &Path) -> Result<()> {
    fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))
}

/// Downloads the published digest of `file`. The file at `url` has either one digest, or `sha256sum` lines for several files.
fn published_digest(url: String, file: &str, scratch: &Path) -> Result<String> {
    if scratch.exists() {
        remove(scratch)?;
    }
    fetch(&url, scratch)?;
    let content = fs::read(scratch)?;
    fs::remove_file(scratch)?;
    let content = String::from_utf8_lossy(&content);
    let line = content.lines().find(|line| line.trim_end().rsplit([' ', '*', '/']).next() == Some(file));
    let digest = line.unwrap_or(&content).split_whitespace().next().unwrap_or_default().to_ascii_lowercase();
    if digest.len() != 64 || hex::decode(&digest).is_err() {
        let content = content.chars().take(80).collect();
        return Err(DownloadError::NoDigest { url, content }.into());
    }
    Ok(digest)
}

/// Downloads the rest of `file`, and resumes when the connection breaks.
fn fetch(url: &str, file: &Path) -> Result<(), DownloadError> {
    let have = || fs::metadata(file).map_or(0, |metadata| metadata.len());
    let mut resumptions = 0;
    loop {
        let before = have();
        match fetch_once(url, file) {
            Err(error) if have() > before && resumptions < RESUMPTIONS_MAX && !error.is_about_resuming() => {
                eprintln!("    {error}; resuming after {} bytes", have());
                resumptions += 1;
            }
            ended => return ended,
        }
    }
}

fn fetch_once(url: &str, file: &Path) -> Result<(), DownloadError> {
    // A redirection must not lead from TLS to plain text.
    let redirected_to = if url.starts_with("https:") { "=https" } else { "=https,http" };
    let output = Command::new("curl")
        .args(["--fail", "--location", "--silent", "--show-error", "--proto", "=https,http", "--retry", "3"])
        .args(["--proto-redir", redirected_to, "--continue-at", "-"])
        .args(["--connect-timeout", "20", "--speed-limit", "1024", "--speed-time", "60", "--output"])
        .arg(file)
        .args(["--", url])
        .output()
        .map_err(DownloadError::NoCurl)?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let cannot_resume = output.status.code().is_some_and(|status| CANNOT_RESUME.contains(&status))
        || reason.ends_with(OUT_OF_RANGE);
    Err(DownloadError::Transfer { url: url.into(), reason, cannot_resume })
}

impl DownloadError {
    fn is_about_resuming(&self) -> bool {
        matches!(self, DownloadError::Transfer { cannot_resume: true, .. })
    }
}

#[cfg(test)]
mod tests;
