//! Requests to the API server of Kubernetes, with the service account of the daemon's pod.

use std::path::Path;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use tidepool_outbound::Outbound;

use crate::error::{Context, HostError, Result};

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIME: Duration = Duration::from_secs(3);

pub(super) struct ApiServer {
    client: reqwest::Client,
    addr: String,
    pub(super) namespace: String,
}

fn read_account(name: &str) -> Result<String> {
    let text = std::fs::read_to_string(Path::new(ACCOUNT_DIR).join(name));
    Ok(text
        .context(format!("reading {ACCOUNT_DIR}/{name}"))?
        .trim()
        .to_owned())
}

fn read_address() -> Option<String> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host
    };
    Some(format!(
        "{host}:{}",
        std::env::var("KUBERNETES_SERVICE_PORT").ok()?
    ))
}

impl ApiServer {
    pub(super) fn find() -> Result<Self> {
        let outside = || HostError::invalid("--kubernetes-anchor works only in a pod");
        let addr = read_address().ok_or_else(outside)?;
        let trust = Outbound::default().with_roots(&[Path::new(ACCOUNT_DIR).join("ca.crt")]);
        let client = trust.map_err(HostError::caused_by)?.prepare_client();
        Ok(Self {
            client: client
                .timeout(REQUEST_TIME)
                .build()
                .map_err(HostError::caused_by)?,
            addr,
            namespace: read_account("namespace")?,
        })
    }

    /// Sends a request below `/api/v1`. Returns `None` if the object does not exist.
    pub(super) async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Option<Value>> {
        let url = format!("https://{}/api/v1/{path}", self.addr);
        let content_type = if method == Method::PATCH {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        // The kubelet replaces the token every hour.
        let mut request = self
            .client
            .request(method, url)
            .bearer_auth(read_account("token")?);
        if let Some(body) = body {
            request = request
                .header(CONTENT_TYPE, content_type)
                .body(body.to_string());
        }
        let response = request.send().await.map_err(HostError::caused_by)?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(HostError::caused_by)?;
        let document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            _ if status.is_success() => Ok(Some(document)),
            _ => Err(HostError::failed(format!(
                "{path}: {status}: {}",
                document["message"]
            ))),
        }
    }

    pub(super) async fn read(&self, path: &str) -> Result<Value> {
        // With this version, the server answers from its cache.
        let found = self
            .ask(Method::GET, &format!("{path}?resourceVersion=0"), None)
            .await?;
        found.ok_or_else(|| HostError::not_found(format!("Kubernetes has no {path}")))
    }
}
