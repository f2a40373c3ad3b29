//! The flags of the commands that read the target of scheduled backups, and the parser of their time arguments.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned, civil};

use super::instance::Located;
use crate::backup::catalog::{Catalog, Choice, Detail};
use crate::backup::encryption::Identities;
use crate::backup::names::shown;
use crate::backup::reader::Reader;
use crate::backup::route::Point;
use crate::backup::target::Target;
use crate::config::{self, BackupSpec, Location, Source};

/// Time for which a request is repeated while the bucket is busy or unreachable.
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Default, Args)]
pub struct TargetFlags {
    /// Configuration whose spec.backup names the target [default: that of the running k0s, else /etc/k0s/k0s.yaml]
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// File with the private key of encrypted backups, as age-keygen writes it
    #[arg(short, long, value_name = "FILE")]
    pub identity: Vec<PathBuf>,
    /// With --identity, also read files that are not encrypted
    #[arg(long)]
    allow_unencrypted: bool,
    /// URL of the S3 server
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Region of the bucket
    #[arg(long, value_name = "NAME")]
    s3_region: Option<String>,
    /// PEM file with the CA of the S3 server
    #[arg(long, value_name = "FILE")]
    s3_ca_file: Option<String>,
    /// File with aws_access_key_id and aws_secret_access_key [default: the variables of these names, else ~/.aws/credentials]
    #[arg(long, value_name = "FILE")]
    s3_credentials_file: Option<String>,
    /// Use path-style URLs, which have the bucket's name in the path instead of the host name
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    s3_path_style: Option<bool>,
    /// Get the credentials from the cloud's metadata service
    #[arg(long)]
    s3_use_metadata_service: bool,
}

/// The flags that choose one of the histories in a backup target.
#[derive(Debug, Clone, Args)]
pub struct ChoiceFlags {
    /// Archive to start from, as `k0s backup list` names it [default: the newest suitable archive]
    #[arg(long, value_name = "NAME")]
    archive: Option<String>,
    /// Series (one run of backups by one controller) to use, if several copies of the cluster have written to the target
    #[arg(long, value_name = "NAME")]
    series: Option<String>,
}

/// The flags that choose a past state of the cluster.
#[derive(Debug, Clone, Args)]
pub struct PointFlags {
    /// Point in time: '2027-01-05 14:02' or 14:02 in this machine's time zone, RFC 3339, or an age such as 10m [default: the newest state]
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Revision of the datastore, which is an object's resourceVersion
    #[arg(long, value_name = "NUMBER", conflicts_with = "at")]
    pub at_revision: Option<i64>,
}

impl ChoiceFlags {
    pub fn choice(&self) -> Choice<'_> {
        Choice { archive: self.archive.as_deref(), series: self.series.as_deref() }
    }
}

impl TargetFlags {
    pub fn identities(&self) -> std::io::Result<Identities> {
        Identities::read(&self.identity, self.allow_unencrypted)
    }

    /// Opens and lists the target. `given` overrides the target in the configuration.
    pub fn open(
        &self,
        given: Option<&str>,
        located: &Located,
        detail: Detail,
    ) -> anyhow::Result<(Reader, Catalog)> {
        let configured = match &self.config {
            Some(file) => Some(located.config_of(&Source::File(file.clone()))?),
            None => match located.config(&Source::Default) {
                Err(_) if given.is_some() => None,
                config => Some(config?),
            },
        };
        let BackupSpec { target, mut s3, .. } =
            configured.and_then(|config| config.spec.backup).unwrap_or_default();
        let target = given.unwrap_or(&target);
        ensure!(
            !target.is_empty(),
            "the configuration has no spec.backup: name a directory or s3://bucket/prefix, or another file with --config"
        );
        let location: Location = target.parse().map_err(|detail| anyhow!("the target {detail}"))?;
        if let Location::Directory(path) = &location {
            ensure!(path.is_dir(), "the target {location} is not a directory");
        }
        let flags = [&self.s3_endpoint, &self.s3_region, &self.s3_ca_file, &self.s3_credentials_file];
        for (field, flag) in [&mut s3.endpoint, &mut s3.region, &mut s3.ca_file, &mut s3.credentials_file]
            .into_iter()
            .zip(flags)
        {
            *field = flag.clone().unwrap_or_else(|| field.clone());
        }
        s3.path_style = self.s3_path_style.or(s3.path_style);
        s3.use_metadata_service |= self.s3_use_metadata_service;
        let failed = || format!("cannot read {location}");
        let target = Target::open(&location, &s3, PATIENCE).with_context(failed)?;
        let reader = Reader {
            runtime: super::runtime()?,
            target,
            identities: self.identities()?,
            interruption: None.into(),
        };
        let catalog = reader.runtime.block_on(Catalog::read(&reader.target, detail)).with_context(failed)?;
        Ok((reader, catalog))
    }
}

impl PointFlags {
    pub fn point(&self) -> anyhow::Result<Point> {
        match (&self.at, self.at_revision) {
            (Some(text), _) => past("--at", text).map(Point::Time),
            (None, revision) => Ok(revision.map_or(Point::Newest, Point::Revision)),
        }
    }
}

/// Parses the value of a flag as a time in the past, and prints to stderr how it was understood.
pub fn past(flag: &str, text: &str) -> anyhow::Result<Timestamp> {
    let now = Timestamp::now().to_zoned(TimeZone::system());
    let time = parse_time(text.trim(), &now).with_context(|| format!("{flag} {text:?}"))?;
    ensure!(time <= now.timestamp(), "{flag} {text:?} is {}, which is in the future", shown(time));
    eprintln!("{flag} is {} ({time})", shown(time));
    Ok(time)
}

fn parse_time(text: &str, now: &Zoned) -> anyhow::Result<Timestamp> {
    if text == "now" {
        return Ok(now.timestamp());
    }
    if let Some(age) = config::age(text.trim_end_matches(" ago").trim_start_matches('-')) {
        return Ok(now.timestamp().saturating_sub(age)?);
    }
    let with_offset = text
        .strip_suffix(" UTC")
        .map_or_else(|| text.replace(" +", "+").replace(" -", "-"), |text| format!("{text}Z"));
    if let Ok(time) = with_offset.parse() {
        return Ok(time);
    }
    let of_today =
        || text.parse().ok().filter(|_| text.contains(':')).map(|time| now.date().to_datetime(time));
    let local: civil::DateTime = text
        .parse()
        .ok()
        .or_else(of_today)
        .context("write a time such as '2027-01-05 14:02', 14:02, 2027-01-05T13:02:00Z or 10m")?;
    let zoned = now.time_zone().to_ambiguous_timestamp(local).unambiguous();
    zoned.ok().context("this local time is ambiguous or does not exist, because the clocks were changed: add the UTC offset, as in +01:00")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_a_zone_is_local_unless_it_is_ambiguous() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2027-01-05T15:02:00Z".parse::<Timestamp>().unwrap().to_zoned(zone);
        for text in [
            "2027-01-05 14:02",
            "14:02",
            "2h",
            "2h ago",
            "2027-01-05T13:02:00Z",
            "2027-01-05 13:02 UTC",
            "2027-01-05 08:02:00 -0500",
        ] {
            assert_eq!(parse_time(text, &now).unwrap().to_string(), "2027-01-05T13:02:00Z", "{text}");
        }
        for text in ["2026-10-25 02:30", "2026-03-29 02:30", "yesterday", "14", ""] {
            assert!(parse_time(text, &now).is_err(), "{text}");
        }
    }
}
