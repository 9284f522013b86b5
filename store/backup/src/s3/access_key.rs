//! Reads a key for S3 from variables, or from a file that may be renewed at any time.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_basics::text_file::read_text_file;
use tidepool_proto::ErrorKind;

use crate::error::{BackupError, Result};

#[derive(Debug)]
pub(super) struct AccessKeyFile {
    path: PathBuf,
    /// Serves while the file is being rewritten.
    last: Mutex<Arc<AwsCredential>>,
}

impl AccessKeyFile {
    pub(super) fn open(path: &Path) -> Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            last: Mutex::new(read_key(path)?.into()),
        })
    }

    pub(super) fn last_key(&self) -> Arc<AwsCredential> {
        self.last.lock().clone()
    }

    pub(super) async fn reload(&self) -> Arc<AwsCredential> {
        let path = self.path.clone();
        if let Ok(Ok(key)) = tasks::spawn_blocking(move || read_key(&path)).await {
            *self.last.lock() = key.into();
        }
        self.last_key()
    }
}

#[async_trait::async_trait]
impl CredentialProvider for AccessKeyFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        Ok(self.reload().await)
    }
}

fn read_key(path: &Path) -> Result<AwsCredential> {
    let origin = path.display().to_string();
    let text = read_text_file(path)
        .map_err(|e| BackupError::caused_by(ErrorKind::Invalid, format!("reading {origin}"), e))?;
    parse_key(&origin, &text)
}

/// Reads a file of variables, or a credentials file of AWS that has one profile.
fn parse_key(origin: &str, text: &str) -> Result<AwsCredential> {
    let list_values = |name: &'static str| {
        let pairs = text.split(['\r', '\n']).filter_map(parse_assignment);
        let named = pairs.filter(move |(key, _)| key.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.to_owned())
    };
    if list_values("AWS_ACCESS_KEY_ID").count() > 1 {
        return Err(BackupError::invalid(format!(
            "{origin} has several keys; give the backup a file with one"
        )));
    }
    collect_key(origin, |name| list_values(name).next())
}

/// Splits `NAME=VALUE`, also after a shell's word such as `export`. It expands nothing.
fn parse_assignment(line: &str) -> Option<(&str, &str)> {
    let is_comment = |text: &str| text.trim_start().starts_with(['#', ';']);
    let (start, value) = line.split_once('=').filter(|_| !is_comment(line))?;
    let (name, value) = (start.trim().rsplit([' ', '\t', ':']).next()?, value.trim());
    let word = match value.split_once([' ', '\t']) {
        Some((word, rest)) if is_comment(rest) => word,
        _ => value,
    };
    let unquote = |quote: char| Some(word.strip_prefix(quote)?.rsplit_once(quote)?.0);
    Some((name, unquote('"').or_else(|| unquote('\'')).unwrap_or(word)))
}

pub(super) fn collect_key(
    origin: &str,
    find: impl Fn(&'static str) -> Option<String>,
) -> Result<AwsCredential> {
    // These values go into HTTP headers.
    let read = |name| match find(name).filter(|value| !value.is_empty()) {
        Some(value) if !value.bytes().all(|b| b.is_ascii_graphic()) => Err(BackupError::invalid(
            format!("{name} in {origin} has spaces or characters outside ASCII"),
        )),
        value => Ok(value),
    };
    let require =
        |name| read(name)?.ok_or_else(|| BackupError::invalid(format!("{origin} lacks {name}")));
    Ok(AwsCredential {
        key_id: require("AWS_ACCESS_KEY_ID")?,
        secret_key: require("AWS_SECRET_ACCESS_KEY")?,
        token: read("AWS_SESSION_TOKEN")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_ambiguous_credentials_are_an_error() {
        let profile = "[default]\naws_access_key_id = a\naws_secret_access_key = \"b=\"\n";
        let key = parse_key("file", profile).unwrap();
        assert_eq!(
            (&*key.key_id, &*key.secret_key, key.token),
            ("a", "b=", None)
        );
        let empty = "AWS_ACCESS_KEY_ID=\nAWS_SECRET_ACCESS_KEY=";
        for text in ["", "AWS_ACCESS_KEY_ID=a", empty, &profile.repeat(2)] {
            assert!(parse_key("file", text).is_err(), "{text:?}");
        }
    }
}
