//! `spec.backup`: when the cluster is saved, where to, and for how long.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use reqwest::Url;
use serde_json::{Value, json};

use super::duration::age;
use super::field::{Field, choice, section};
use super::problem::{FieldPath, Report, quoted, rendered};
use super::recipients::encryptor;
use super::schedule::Schedule;

section! {
    pub(crate) struct BackupSpec: rules {
        /// Times of the archives, as cron writes them, or `@daily`, or `@every 2h`.
        schedule "schedule" (zero_is_default): String = "0 */6 * * *".to_owned(),
        /// A number of archives, or the period for which the cluster stays restorable, such as `30d`.
        keep "keep": Keep = Keep::Count(14),
        /// A directory, or `s3://bucket/prefix`.
        target "target": String = String::new(),
        /// Save every change between the archives, too.
        continuous "continuous": bool = false,
        /// Public keys of `age`. The private key of any of them opens the backups.
        encrypt_to "encryptTo": Vec<String> = Vec::new(),
        s3 "s3": S3Spec = S3Spec::default(),
        /// Minimum number of archives to keep when `keep` is a period. By default 3.
        keep_at_least "keepAtLeast": Option<i32> = None,
        /// Keep the first archive of each day for this many days.
        keep_daily "keepDaily": i32 = 0,
        /// Keep the first archive of each week for this many weeks.
        keep_weekly "keepWeekly": i32 = 0,
        /// Keep the first archive of each month for this many months.
        keep_monthly "keepMonthly": i32 = 0,
        /// Delete nothing, because the bucket expires old files.
        append_only "appendOnly": bool = false,
    }
}

section! {
    pub(crate) struct S3Spec: rules {
        /// URL of the server. By default `$AWS_ENDPOINT_URL`, else Amazon's.
        endpoint "endpoint": String = String::new(),
        /// By default `$AWS_REGION`, else us-east-1.
        region "region": String = String::new(),
        /// PEM file with further CAs to trust. By default `$AWS_CA_BUNDLE`.
        ca_file "caFile": String = String::new(),
        /// Put the bucket's name in the URL's path instead of its host name. The default for every server but Amazon's.
        path_style "pathStyle": Option<bool> = None,
        /// File with `aws_access_key_id` and `aws_secret_access_key`. By default the variables of these names, else `~/.aws/credentials`.
        credentials_file "credentialsFile": String = String::new(),
        /// Get the credentials from the cloud's metadata service.
        use_metadata_service "useMetadataService": bool = false,
        /// Request server-side encryption, for a bucket whose policy requires it.
        encryption "serverSideEncryption" (zero_is_default): Option<ServerSideEncryption> = None,
        /// The key for `aws:kms`. By default the bucket's.
        kms_key_id "kmsKeyID": String = String::new(),
    }
}

choice! {
    pub enum ServerSideEncryption {
        S3 = "AES256",
        Kms = "aws:kms",
        DualKms = "aws:kms:dsse",
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    Count(u32),
    Age(Duration),
}

impl Field for Keep {
    fn read(&mut self, node: Value, at: &FieldPath, report: &mut Report) {
        let text = node.as_str().map_or_else(|| node.to_string(), str::to_owned);
        match (text.parse(), age(&text)) {
            (Ok(count @ 1..), _) => *self = Keep::Count(count),
            (_, Some(age)) if age.as_secs() > 0 => *self = Keep::Age(age),
            _ => report.invalid(
                at,
                rendered(&node),
                "must be a number of archives (at least 1), or an age such as 30d",
            ),
        }
    }

    fn write(&self) -> Value {
        match self {
            Keep::Count(count) => (*count).into(),
            Keep::Age(age) => format!("{}s", age.as_secs()).into(),
        }
    }

    fn schema() -> Value {
        json!({"x-kubernetes-int-or-string": true})
    }
}

/// The place that `target` names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    Bucket { name: String, prefix: String },
}

impl FromStr for Location {
    /// The error does not quote the text, which may contain a password.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Location, &'static str> {
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = text.strip_prefix("file://").unwrap_or(text);
            return match path.contains("://") {
                true => {
                    Err("must be a directory or s3://bucket/prefix; the server's URL belongs in s3.endpoint")
                }
                false => Ok(Location::Directory(path.into())),
            };
        };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
            return Err(
                "must have only a bucket's name after s3://; the server and the credentials belong in spec.backup.s3",
            );
        }
        let prefix = prefix.trim_matches('/').to_owned();
        object_store::path::Path::parse(&prefix)
            .map_err(|_| "must not have an empty, '.' or '..' segment in its prefix")?;
        Ok(Location::Bucket { name: name.to_owned(), prefix })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => path.display().fmt(f),
            Location::Bucket { name, prefix } => write!(f, "s3://{name}/{prefix}"),
        }
    }
}

/// The URL of an S3 server. A host alone means HTTPS.
pub fn endpoint(text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(&if text.contains("://") { text.to_owned() } else { format!("https://{text}") });
    let is_plain = |url: &Url| {
        ["http", "https"].contains(&url.scheme()) && !url.authority().contains('@') && url.query().is_none()
    };
    url.ok().filter(is_plain).ok_or("must be a URL such as https://s3.example.com:9000, without credentials")
}

impl BackupSpec {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (name, number, least) in [
            ("keepAtLeast", self.keep_at_least.unwrap_or(1), 1),
            ("keepDaily", self.keep_daily, 0),
            ("keepWeekly", self.keep_weekly, 0),
            ("keepMonthly", self.keep_monthly, 0),
        ] {
            if number < least {
                report.invalid(&at.child(name), number.to_string(), format!("must be at least {least}"));
            }
        }
        if let Err(detail) = self.schedule.parse::<Schedule>() {
            report.invalid(&at.child("schedule"), quoted(&self.schedule), detail);
        }
        let target = at.child("target");
        match self.target.parse() {
            _ if self.target.is_empty() => report.required(&target, "name a directory or s3://bucket/prefix"),
            Ok(Location::Directory(path)) if path.is_relative() => {
                report.invalid(
                    &target,
                    quoted(&self.target),
                    "must be an absolute path or s3://bucket/prefix",
                );
            }
            Err(detail) if self.target.contains('@') => report.invalid(&target, super::HIDDEN, detail),
            Err(detail) => report.invalid(&target, quoted(&self.target), detail),
            Ok(_) => {}
        }
        if let Some(Err(detail)) = (!self.encrypt_to.is_empty()).then(|| encryptor(&self.encrypt_to)) {
            report.invalid(&at.child("encryptTo"), super::HIDDEN, detail);
        }
    }
}

impl S3Spec {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if !self.kms_key_id.is_empty() && matches!(self.encryption, None | Some(ServerSideEncryption::S3)) {
            report.invalid(
                &at.child("kmsKeyID"),
                quoted(&self.kms_key_id),
                "needs serverSideEncryption: aws:kms",
            );
        }
        if let Some(Err(detail)) = (!self.endpoint.is_empty()).then(|| endpoint(&self.endpoint)) {
            let shown =
                if self.endpoint.contains('@') { super::HIDDEN.to_owned() } else { quoted(&self.endpoint) };
            report.invalid(&at.child("endpoint"), shown, detail);
        }
        for (name, file) in [("caFile", &self.ca_file), ("credentialsFile", &self.credentials_file)] {
            if !file.is_empty() && !file.starts_with('/') {
                report.invalid(&at.child(name), super::HIDDEN, "must be the absolute path of a file");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(document: Value) -> Result<BackupSpec, String> {
        let mut backup = BackupSpec::default();
        let mut report = Report::default();
        let at = FieldPath::from("spec.backup");
        backup.read(document, &at, &mut report);
        backup.check(&at, &mut report);
        report.into_warnings().map(|_| backup).map_err(|problems| problems.to_string())
    }

    #[test]
    fn keep_is_a_number_or_an_age() {
        let day = Keep::Age(Duration::from_secs(86_400));
        for (given, keep) in [
            (json!(3), Keep::Count(3)),
            (json!("3"), Keep::Count(3)),
            (json!("1d"), day),
            (json!("24h"), day),
        ] {
            let backup = read(json!({"target": "/backup", "keep": given})).unwrap();
            assert_eq!(backup.keep, keep);
            assert_eq!(read(backup.write()).unwrap(), backup);
        }
    }

    #[test]
    fn mistakes_name_their_field_and_show_no_secret() {
        for (field, value) in [
            ("schedule", json!("0 25 * * *")),
            ("keep", json!(0)),
            ("keep", json!("-1h")),
            ("target", json!("")),
            ("target", json!("backup")),
            ("target", json!("s3://key:hunter2@bucket")),
            ("target", json!("https://example.com/bucket")),
            ("encryptTo", json!(["AGE-SECRET-KEY-hunter2"])),
            ("s3", json!({"endpoint": "https://key:hunter2@example.com"})),
        ] {
            let mut document = json!({"target": "s3://bucket/a b/"});
            document[field] = value;
            let error = read(document).unwrap_err();
            assert!(error.contains(&format!("spec.backup.{field}")) && !error.contains("hunter2"), "{error}");
        }
    }
}
