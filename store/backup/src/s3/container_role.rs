//! Fetches temporary keys from the agent of ECS or of EKS Pod Identity. The provider in
//! `object_store` takes a full URL only together with a token in a file.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde::Deserialize;
use tokio::sync::Mutex;

const ECS_AGENT: &str = "http://169.254.170.2";
const REQUEST_TIME: Duration = Duration::from_secs(5);
/// A key is replaced so long before its end.
const MARGIN: Duration = Duration::from_secs(300);

/// Reads a variable of this process. An empty one is not set.
pub(super) fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the URL of the agent, if the variables name one.
pub(super) fn locate_agent() -> Option<String> {
    let path = read_variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let of_ecs = path.map(|path| format!("{ECS_AGENT}{path}"));
    of_ecs.or_else(|| read_variable("AWS_CONTAINER_CREDENTIALS_FULL_URI"))
}

pub(super) struct ContainerRole {
    url: String,
    client: reqwest::Client,
    current: Mutex<Option<TemporaryKey>>,
}

struct TemporaryKey {
    key: Arc<AwsCredential>,
    end: SystemTime,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct IssuedKey {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    #[serde(default)]
    expiration: String,
}

impl ContainerRole {
    pub(super) fn new(url: String, client: reqwest::Client) -> Self {
        Self {
            url,
            client,
            current: Mutex::default(),
        }
    }

    async fn fetch_key(&self) -> Result<TemporaryKey, Box<dyn Error + Send + Sync>> {
        let token = match read_variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(path) => {
                let text = tokio::fs::read_to_string(&path).await;
                Some(text.map_err(|e| format!("reading {path}: {e}"))?)
            }
            None => read_variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
        };
        let mut request = self.client.get(&self.url).timeout(REQUEST_TIME);
        if let Some(token) = token {
            request = request.header("authorization", token.trim());
        }
        let body = async { request.send().await?.error_for_status()?.bytes().await };
        // On ECS, the path is the secret.
        let body = body.await.map_err(reqwest::Error::without_url)?;
        let issued: IssuedKey = serde_json::from_slice(&body)?;
        Ok(TemporaryKey {
            // A key without a readable end serves one request.
            end: humantime::parse_rfc3339(&issued.expiration).unwrap_or(SystemTime::UNIX_EPOCH),
            key: Arc::new(AwsCredential {
                key_id: issued.access_key_id,
                secret_key: issued.secret_access_key,
                token: issued.token,
            }),
        })
    }
}

#[async_trait::async_trait]
impl CredentialProvider for ContainerRole {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut current = self.current.lock().await;
        if let Some(kept) = current
            .as_ref()
            .filter(|kept| kept.end > SystemTime::now() + MARGIN)
        {
            return Ok(kept.key.clone());
        }
        let failed = |source| object_store::Error::Generic {
            store: "container role",
            source,
        };
        let fetched = self.fetch_key().await.map_err(failed)?;
        Ok(current.insert(fetched).key.clone())
    }
}

impl fmt::Debug for ContainerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContainerRole")
    }
}
