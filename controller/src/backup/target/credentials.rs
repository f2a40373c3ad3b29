//! The keys of a bucket, from a file of AWS's tools, a file of variables, or the environment.

use std::collections::BTreeMap;
use std::io;

use object_store::aws::AwsCredential;
use worker::host::text;

const NAMES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// An empty `file` means the environment.
pub fn read(file: &str) -> io::Result<AwsCredential> {
    if file.is_empty() {
        return complete(NAMES.map(variable)).ok_or_else(|| {
            io::Error::other("there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a file in s3.credentialsFile")
        });
    }
    let failed =
        |reason: String| io::Error::other(format!("s3.credentialsFile: cannot use {file}: {reason}"));
    let bytes = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
    let text = text::decode(&bytes).map_err(|_| failed("it is not text".to_owned()))?;
    parse(&text).ok_or_else(|| failed("write aws_access_key_id = ... and aws_secret_access_key = ..., below [default] if it has several profiles".to_owned()))
}

fn complete([key_id, secret_key, token]: [Option<String>; 3]) -> Option<AwsCredential> {
    Some(AwsCredential { key_id: key_id?, secret_key: secret_key?, token })
}

/// Takes the profile `default`, or the only one.
fn parse(text: &str) -> Option<AwsCredential> {
    let (mut profiles, mut profile) = (BTreeMap::<&str, BTreeMap<String, String>>::new(), "default");
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if line.starts_with('[') {
            profile = line.trim_matches(['[', ']']).trim();
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
            let value = value.trim().trim_matches(['"', '\'']).to_owned();
            profiles.entry(profile).or_default().insert(name.trim().to_uppercase(), value);
        }
    }
    let values = profiles.get("default").or(profiles.values().next().filter(|_| profiles.len() == 1))?;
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
            let found = parse(text).unwrap();
            assert_eq!((found.key_id.as_str(), found.secret_key.as_str(), found.token), ("id", "a/b=", None));
        }
        assert!(
            parse("[a]\naws_access_key_id=id\naws_secret_access_key=s\n[b]\naws_access_key_id=id").is_none()
        );
    }
}
