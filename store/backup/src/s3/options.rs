//! The settings with which a host reaches S3.

use std::path::PathBuf;
use std::str::FromStr;

use reqwest::Url;
use tidepool_outbound::Outbound;

use crate::error::{BackupError, Result};

/// The settings for all locations in S3.
#[derive(Debug, Clone, Default)]
pub struct S3Options {
    /// The URL of a server other than Amazon's.
    pub endpoint: Option<String>,
    /// Whether the bucket goes before the server's host name, instead of into the path.
    pub virtual_host: bool,
    pub region: Option<String>,
    /// Without it, no request is sent.
    pub credentials: Option<CredentialSource>,
    pub outbound: Outbound,
}

impl S3Options {
    /// Returns the server's URL for requests to a bucket, unless it is Amazon's.
    pub(super) fn locate_server(&self, bucket: &str) -> Result<Option<Url>> {
        let Some(endpoint) = &self.endpoint else {
            return Ok(None);
        };
        let refuse = |why: &str| {
            BackupError::invalid(format!("invalid `backup-endpoint` {endpoint:?}: {why}"))
        };
        let url = Url::parse(endpoint)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(|| refuse("use https://HOST:PORT"))?;
        if self.virtual_host {
            let host = url.domain().map(|domain| format!("{bucket}.{domain}"));
            let set = host.and_then(|host| url.set_host(Some(&host)).ok());
            set.ok_or_else(|| refuse("virtual addressing needs a host name"))?;
        }
        Ok(Some(url))
    }
}

/// The origin of the credentials for S3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CredentialSource {
    /// A file with lines `NAME=VALUE`. It is read for each request.
    File(PathBuf),
    /// The variables of this process: a key, or a role of ECS or EKS.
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
