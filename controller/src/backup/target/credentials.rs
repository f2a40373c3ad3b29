//! The credentials for a bucket, from an AWS credentials file, a file of shell variables, or the environment.

use std::collections::BTreeMap;
use std::io;

use object_store::aws::AwsCredential;
use worker::host::text;

const NAMES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Reads the credentials from `file`. If `file` is `""`, it tries the environment and then AWS's shared credentials file.
pub fn read(file: &str) -> io::Result<AwsCredential> {
    if file.is_empty() {
        let at_home =
            std::env::home_dir().map(|home| home.join(".aws/credentials")).filter(|file| file.exists());
        let shared =
            variable("AWS_SHARED_CREDENTIALS_FILE").or(at_home.map(|file| file.display().to_string()));
        return match (complete(NAMES.map(variable)), shared) {
            (Some(keys), _) => Ok(keys),
            (None, Some(file)) => of_file(&file, variable("AWS_PROFILE").as_deref()),
            (None, None) => Err(io::Error::other(
                "there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a file in s3.credentialsFile",
            )),
        };
    }
    of_file(file, None)
}

fn of_file(file: &str, profile: Option<&str>) -> io::Result<AwsCredential> {
    let failed =
        |reason: String| io::Error::other(format!("s3.credentialsFile: cannot use {file}: {reason}"));
    let bytes = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
    let text = text::decode(&bytes).map_err(|_| failed("it is not text".to_owned()))?;
    parse(&text, profile).ok_or_else(|| {
        let place =
            profile.map_or("[default] if it has several profiles".to_owned(), |name| format!("[{name}]"));
        failed(format!("write aws_access_key_id = ... and aws_secret_access_key = ..., below {place}"))
    })
}

fn complete([key_id, secret_key, token]: [Option<String>; 3]) -> Option<AwsCredential> {
    Some(AwsCredential { key_id: key_id?, secret_key: secret_key?, token })
}

/// Parses the profile `wanted`. If `wanted` is `None`, takes the profile `default`, or the only profile.
fn parse(text: &str, wanted: Option<&str>) -> Option<AwsCredential> {
    let mut profiles = BTreeMap::<&str, BTreeMap<String, String>>::new();
    let mut profile = "default";
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if line.starts_with('[') {
            profile = line.trim_matches(['[', ']']).trim();
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
            let value = value.trim().trim_matches(['"', '\'']).to_owned();
            profiles.entry(profile).or_default().insert(name.trim().to_uppercase(), value);
        }
    }
    let only = profiles.values().next().filter(|_| profiles.len() == 1 && wanted.is_none());
    let values = profiles.get(wanted.unwrap_or("default")).or(only)?;
    complete(NAMES.map(|name| values.get(name).filter(|value| !value.is_empty()).cloned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_aws_and_of_shells_are_read() {
        for text in [
            "[other]\r\naws_access_key_id=x\r\n[default]\r\naws_access_key_id = id\r\naws_secret_access_key = a/b=\r\n",
            "# backups\nexport AWS_ACCESS_KEY_ID='id'\nAWS_SECRET_ACCESS_KEY=\"a/b=\"",
            "[only]\naws_access_key_id=id\naws_secret_access_key=a/b=\naws_session_token=",
        ] {
            let found = parse(text, None).unwrap();
            assert_eq!((found.key_id.as_str(), found.secret_key.as_str(), found.token), ("id", "a/b=", None));
        }
        let two = "[a]\naws_access_key_id=id\naws_secret_access_key=s\n[b]\naws_access_key_id=id";
        assert_eq!(
            [None, Some("a"), Some("c")].map(|profile| parse(two, profile).is_some()),
            [false, true, false]
        );
    }
}
