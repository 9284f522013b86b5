//! The place of backups.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::path::Path;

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
}
