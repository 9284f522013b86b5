//! Asks the metadata service of a cloud for a notice. `documents.rs` reads its responses.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::json;
use tidepool_outbound::Outbound;

use super::documents::{
    list_approvable_events, read_aws_action, read_aws_target, read_azure_events, read_gcp_flag,
};
use crate::config::SpotCloud;
use crate::error::{HostError, Result, chain};

const REQUEST_TIME: Duration = Duration::from_secs(2);
/// The first request switches Azure's events on, which may take two minutes.
const AZURE_FIRST_TIME: Duration = Duration::from_secs(150);
const AZURE_NAME: &str = "metadata/instance/compute/name?api-version=2021-02-01&format=text";
const AZURE_EVENTS: &str = "metadata/scheduledevents?api-version=2020-07-01";

pub(super) struct MetadataService {
    cloud: SpotCloud,
    addr: SocketAddr,
    client: reqwest::Client,
    /// The name of this machine in Azure's events, once these have answered.
    azure_name: Option<String>,
    /// The ids of Azure's present events that this machine may approve.
    approvable: Vec<String>,
    /// Azure may list an approved event for some time more.
    approved: Vec<String>,
}

impl MetadataService {
    pub(super) fn new(cloud: SpotCloud, addr: SocketAddr) -> Result<Self> {
        let client = Outbound::default().prepare_client().no_proxy();
        let client = client.redirect(reqwest::redirect::Policy::none()).build();
        Ok(Self {
            cloud,
            addr,
            client: client.map_err(HostError::caused_by)?,
            azure_name: None,
            approvable: Vec::new(),
            approved: Vec::new(),
        })
    }

    /// Returns the time that is left to this machine, if the cloud has announced its end.
    pub(super) async fn read_notice(&mut self) -> Result<Option<Duration>> {
        match self.cloud {
            SpotCloud::Aws => self.ask_aws().await,
            SpotCloud::Gcp => self.ask_gcp().await,
            SpotCloud::Azure => self.ask_azure().await,
            SpotCloud::Unwatched => Ok(None),
        }
    }

    /// Uses a session token, as version 2 of that service demands.
    async fn ask_aws(&self) -> Result<Option<Duration>> {
        let login = self.prepare(Method::PUT, "latest/api/token");
        let login = login.header("X-aws-ec2-metadata-token-ttl-seconds", "60");
        let token = self.require(login.header("Content-Length", "0")).await?;
        let read = |name: &str| {
            let request = self.prepare(Method::GET, &format!("latest/meta-data/{name}"));
            self.fetch(request.header("X-aws-ec2-metadata-token", token.trim()))
        };
        if let Some(action) = read("spot/instance-action").await? {
            return read_aws_action(&action, SystemTime::now()).map(Some);
        }
        let target = read("autoscaling/target-lifecycle-state").await?;
        Ok(target.as_deref().and_then(read_aws_target))
    }

    async fn ask_gcp(&self) -> Result<Option<Duration>> {
        let request = self.prepare(Method::GET, "computeMetadata/v1/instance/preempted");
        let flag = self.require(request.header("Metadata-Flavor", "Google"));
        read_gcp_flag(&flag.await?)
    }

    async fn ask_azure(&mut self) -> Result<Option<Duration>> {
        let prepare = |path| self.prepare(Method::GET, path).header("Metadata", "true");
        let (name, time) = match self.azure_name.clone() {
            Some(name) => (name, REQUEST_TIME),
            None => (self.require(prepare(AZURE_NAME)).await?, AZURE_FIRST_TIME),
        };
        let events = self.require(prepare(AZURE_EVENTS).timeout(time)).await?;
        let name = self.azure_name.insert(name);
        self.approvable = list_approvable_events(&events, name.trim())?;
        read_azure_events(&events, name.trim(), SystemTime::now())
    }

    /// Tells the cloud that it need not wait for the end of its notice. Only Azure has a way.
    pub(super) async fn approve_notice(&mut self) -> Result<()> {
        for id in &self.approvable {
            if self.approved.contains(id) {
                continue;
            }
            let request = self.prepare(Method::POST, AZURE_EVENTS);
            let request = request.header("Metadata", "true");
            let request = request.header("Content-Type", "application/json");
            let body = json!({"StartRequests": [{"EventId": id}]}).to_string();
            let approved = self.require(request.body(body)).await;
            approved.map_err(|e| e.context(format!("approving the event {id}")))?;
            tracing::info!(event = id, "approved a scheduled event of the cloud");
            self.approved.push(id.clone());
        }
        Ok(())
    }

    fn prepare(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("http://{}/{path}", self.addr);
        self.client.request(method, url).timeout(REQUEST_TIME)
    }

    async fn require(&self, request: RequestBuilder) -> Result<String> {
        let absent = || self.describe_failure("it is not that of this cloud");
        self.fetch(request).await?.ok_or_else(absent)
    }

    /// Returns `None` if the service has no such document.
    async fn fetch(&self, request: RequestBuilder) -> Result<Option<String>> {
        let failed = |e: reqwest::Error| self.describe_failure(&chain(&e));
        let response = request.send().await.map_err(failed)?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let response = response.error_for_status().map_err(failed)?;
        response.text().await.map(Some).map_err(failed)
    }

    fn describe_failure(&self, why: &str) -> HostError {
        HostError::failed(format!("the metadata service at {}: {why}", self.addr))
    }
}
