//! The place of backups, and the settings with which a host reaches S3.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::path::Path;
use tidepool_proto::ErrorKind;

use crate::error::{BackupError, Result};

const MAX_LOCATION: usize = 900;

/// A directory, or a prefix in an S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    S3 { bucket: String, prefix: Path },
}

impl FromStr for Location {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self> {
        let refuse = || {
            BackupError::invalid(format!(
                "invalid location {text:.100?}: use an absolute path or s3://BUCKET/PREFIX, of at \
                 most {MAX_LOCATION} bytes"
            ))
        };
        if text.len() > MAX_LOCATION || text.chars().any(char::is_control) {
            return Err(refuse());
        }
        if text.starts_with('/') {
            return Ok(Self::Directory(text.into()));
        }
        let rest = text.strip_prefix("s3://").ok_or_else(refuse)?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !tidepool_proto::ids::valid_label(bucket, 255) {
            return Err(refuse());
        }
        Ok(Self::S3 {
            bucket: bucket.to_owned(),
            prefix: Path::parse(prefix).map_err(|_| refuse())?,
        })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// The settings for all locations in S3.
#[derive(Debug, Clone, Default)]
pub struct S3Options {
    /// The URL of a server other than Amazon's.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// Without it, no request is sent.
    pub credentials: Option<CredentialSource>,
}

/// The origin of the credentials for S3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CredentialSource {
    /// A file with lines `NAME=VALUE`. It is read for each operation.
    File(PathBuf),
    /// The variables of this process.
    Environment,
    /// The metadata service of an EC2 instance.
    InstanceRole,
}

impl FromStr for CredentialSource {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self> {
        match (text, text.strip_prefix("file:")) {
            ("env", _) => Ok(Self::Environment),
            ("instance-role", _) => Ok(Self::InstanceRole),
            (_, Some(path)) if path.starts_with('/') => Ok(Self::File(path.into())),
            _ => Err(BackupError::invalid("use file:/PATH, env or instance-role")),
        }
    }
}

/// The means to sign requests.
pub(crate) enum Credentials {
    Key {
        id: String,
        secret: String,
        token: Option<String>,
    },
    InstanceRole,
}

impl S3Options {
    /// Reads the credentials. Missing ones are an error, never a reason to try the instance's role.
    pub(crate) fn load_credentials(&self) -> Result<Credentials> {
        match &self.credentials {
            None => Err(BackupError::invalid(
                "this host has no credentials for S3; set `backup-credentials` in its \
                 configuration file, and restart it",
            )),
            Some(CredentialSource::InstanceRole) => Ok(Credentials::InstanceRole),
            Some(CredentialSource::Environment) => {
                collect_key("the daemon's environment", |name| std::env::var(name).ok())
            }
            Some(CredentialSource::File(path)) => {
                let origin = path.display().to_string();
                let text = std::fs::read_to_string(path).map_err(|e| {
                    BackupError::caused_by(ErrorKind::Invalid, format!("reading {origin}"), e)
                })?;
                parse_key(&origin, &text)
            }
        }
    }
}

/// Reads a file of variables, or a credentials file of AWS that has one profile.
fn parse_key(origin: &str, text: &str) -> Result<Credentials> {
    let list_values = |name: &'static str| {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let named = pairs.filter(move |(key, _)| key.trim().eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.trim().trim_matches('"').to_owned())
    };
    if list_values("AWS_ACCESS_KEY_ID").count() > 1 {
        return Err(BackupError::invalid(format!(
            "{origin} has several keys; give the backup a file with one"
        )));
    }
    collect_key(origin, |name| list_values(name).next())
}

fn collect_key(origin: &str, find: impl Fn(&'static str) -> Option<String>) -> Result<Credentials> {
    // These values go into HTTP headers.
    let read = |name| match find(name).filter(|value| !value.is_empty()) {
        Some(value) if !value.bytes().all(|b| b.is_ascii_graphic()) => Err(BackupError::invalid(
            format!("{name} in {origin} has spaces or characters outside ASCII"),
        )),
        value => Ok(value),
    };
    let require =
        |name| read(name)?.ok_or_else(|| BackupError::invalid(format!("{origin} lacks {name}")));
    Ok(Credentials::Key {
        id: require("AWS_ACCESS_KEY_ID")?,
        secret: require("AWS_SECRET_ACCESS_KEY")?,
        token: read("AWS_SESSION_TOKEN")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_an_absolute_path_or_a_bucket() {
        for text in ["/mnt/backup", "s3://bucket/", "s3://bucket/a/b"] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "backup",
            "s3://",
            "s3://a/../b",
            "gs://a",
            "s3://a b",
            "/a\0",
        ] {
            assert!(text.parse::<Location>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn missing_or_ambiguous_credentials_are_an_error() {
        assert!(S3Options::default().load_credentials().is_err());
        let profile = "[default]\naws_access_key_id = a\naws_secret_access_key = \"b=\"\n";
        let Ok(Credentials::Key { id, secret, token }) = parse_key("file", profile) else {
            panic!("the profile is refused");
        };
        assert_eq!((&*id, &*secret, token), ("a", "b=", None));
        let empty = "AWS_ACCESS_KEY_ID=\nAWS_SECRET_ACCESS_KEY=";
        for text in ["", "AWS_ACCESS_KEY_ID=a", empty, &profile.repeat(2)] {
            assert!(parse_key("file", text).is_err(), "{text:?}");
        }
    }
}
