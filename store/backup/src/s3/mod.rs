//! Opens a bucket in S3 for `bucket`, with requests that the servers of all vendors take.

mod access_key;
mod container_role;
mod options;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, Checksum};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey, ClientOptions, ObjectStoreExt, RetryConfig, StaticCredentialProvider,
};
use tidepool_outbound::Outbound;
use tidepool_proto::ErrorKind;

use self::access_key::{AccessKeyFile, collect_key};
use self::container_role::{ContainerRole, locate_agent, read_variable};
pub use self::options::{CredentialSource, S3Options};
use crate::error::{BackupError, Result};

const CONNECT_TIME: Duration = Duration::from_secs(5);
/// Enough for a pack on a slow line.
const REQUEST_TIME: Duration = Duration::from_secs(300);

pub(crate) struct S3Bucket {
    pub(crate) objects: Arc<PrefixStore<AmazonS3>>,
    /// The same objects, for uploads with a checksum.
    checksummed: PrefixStore<AmazonS3>,
    /// Object Lock demands a checksum, and some servers refuse one. The first upload finds out.
    takes_checksums: OnceLock<bool>,
    key_file: Option<Arc<AccessKeyFile>>,
}

impl S3Bucket {
    /// Missing credentials are an error, never a reason to try the instance's role.
    pub(crate) fn open(bucket: &str, prefix: &Path, options: &S3Options) -> Result<Self> {
        let mut key_file = None;
        let builder = match &options.credentials {
            None => {
                return Err(BackupError::invalid(
                    "this host has no credentials for S3; set `backup-credentials` in its \
                     configuration file, and restart it",
                ));
            }
            // A builder without credentials asks the metadata address of the cloud.
            Some(CredentialSource::InstanceRole) => AmazonS3Builder::new(),
            Some(CredentialSource::Environment) => read_environment(&options.outbound)?,
            Some(CredentialSource::File(path)) => {
                let file = Arc::new(AccessKeyFile::open(path)?);
                key_file = Some(file.clone());
                AmazonS3Builder::new().with_credentials(file)
            }
        };
        let builder = configure_requests(builder, bucket, options)?;
        let failed =
            |e| BackupError::caused_by(ErrorKind::Invalid, format!("opening s3://{bucket}"), e);
        let plain = builder.clone().build().map_err(failed)?;
        let builder = builder.with_credentials(plain.credentials().clone());
        let checksummed = builder
            .with_checksum_algorithm(Checksum::SHA256)
            .build()
            .map_err(failed)?;
        Ok(Self {
            objects: Arc::new(PrefixStore::new(plain, prefix.clone())),
            checksummed: PrefixStore::new(checksummed, prefix.clone()),
            takes_checksums: OnceLock::new(),
            key_file,
        })
    }

    pub(crate) async fn put(&self, path: &Path, bytes: &Bytes) -> object_store::Result<()> {
        let put = |with_checksum: bool| async move {
            let objects = if with_checksum {
                &self.checksummed
            } else {
                &*self.objects
            };
            let result = objects.put(path, bytes.clone().into()).await;
            result.map(|_| _ = self.takes_checksums.set(with_checksum))
        };
        match self.takes_checksums.get() {
            Some(known) => put(*known).await,
            None => match put(true).await {
                Ok(()) => Ok(()),
                Err(first) => put(false).await.or(Err(first)),
            },
        }
    }

    /// Returns the key that the file of the credentials had at the last request.
    pub(crate) fn last_key(&self) -> Option<Arc<AwsCredential>> {
        self.key_file.as_ref().map(|file| file.last_key())
    }

    /// Returns whether the file of the credentials has got another key than this one.
    pub(crate) async fn has_replaced(&self, key: Option<Arc<AwsCredential>>) -> bool {
        match &self.key_file {
            Some(file) => Some(file.reload().await) != key,
            None => false,
        }
    }
}

/// Takes a key, a web identity or a container's role, in the order of Amazon's own tools.
fn read_environment(outbound: &Outbound) -> Result<AmazonS3Builder> {
    let mut builder = AmazonS3Builder::new();
    let is_set = |name| read_variable(name).is_some();
    let has_identity = is_set("AWS_WEB_IDENTITY_TOKEN_FILE") && is_set("AWS_ROLE_ARN");
    let agent = locate_agent().filter(|_| !has_identity);
    if is_set("AWS_ACCESS_KEY_ID") || (!has_identity && agent.is_none()) {
        let key = collect_key("the daemon's environment", read_variable)?;
        return Ok(builder.with_credentials(Arc::new(StaticCredentialProvider::new(key))));
    }
    for (name, setting) in [
        ("AWS_DEFAULT_REGION", AmazonS3ConfigKey::Region),
        ("AWS_REGION", AmazonS3ConfigKey::Region),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            AmazonS3ConfigKey::WebIdentityTokenFile,
        ),
        ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
        ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
        ("AWS_ENDPOINT_URL_STS", AmazonS3ConfigKey::StsEndpoint),
    ] {
        if let Some(value) = read_variable(name) {
            builder = builder.with_config(setting, value);
        }
    }
    if let Some(url) = agent {
        let client = outbound.prepare_client().build();
        let client =
            client.map_err(|e| BackupError::caused_by(ErrorKind::Failed, "preparing HTTP", e))?;
        builder = builder.with_credentials(Arc::new(ContainerRole::new(url, client)));
    }
    Ok(builder)
}

fn configure_requests(
    mut builder: AmazonS3Builder,
    bucket: &str,
    options: &S3Options,
) -> Result<AmazonS3Builder> {
    if let Some(url) = options.locate_server(bucket)? {
        builder = builder
            .with_endpoint(url.as_str().trim_end_matches('/'))
            .with_allow_http(url.scheme() == "http");
    }
    if let Some(region) = &options.region {
        if !tidepool_proto::ids::valid_label(region, 63) {
            let text = format!("invalid `backup-region` {region:?}: use a name like eu-west-1");
            return Err(BackupError::invalid(text));
        }
        builder = builder.with_region(region);
    }
    Ok(builder
        .with_bucket_name(bucket)
        .with_virtual_hosted_style_request(options.virtual_host)
        // Not every server has `POST ?delete`, and objects are deleted one by one anyway.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig {
            max_retries: 3,
            ..RetryConfig::default()
        })
        .with_http_connector(Connector(options.outbound.clone())))
}

/// Gives `object_store` clients with the host's proxies and root certificates.
#[derive(Debug)]
struct Connector(Outbound);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let client = self
            .0
            .prepare_client()
            .https_only(allows_http.as_deref() != Some("true"))
            .connect_timeout(CONNECT_TIME)
            .timeout(REQUEST_TIME)
            .build();
        client
            .map(HttpClient::new)
            .map_err(|e| object_store::Error::Generic {
                store: "S3",
                source: e.into(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_without_credentials_is_refused() {
        assert!(S3Bucket::open("bucket", &Path::default(), &S3Options::default()).is_err());
    }
}
