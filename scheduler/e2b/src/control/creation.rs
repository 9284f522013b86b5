//! New sandboxes: from an image, from a snapshot, or as forks of a running one. `control::router`
//! leads here.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Path};
use axum::http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::{Call, calls};
use tidepool_proto::api::volumes::VolumeMount;
use tidepool_proto::api::{
    CreateSandbox, ExecRequest, ForkMany, ForkRequest, Forks, ImageInfo, MAX_FORKS,
    is_registry_name,
};
use tidepool_proto::turn::ExitStatus;

use crate::agents::AgentSettings;
use crate::command::Command;
use crate::control::documents::{Options, describe_sandbox};
use crate::control::snapshots::find_snapshot;
use crate::durable_ports::DurablePorts;
use crate::error::{Code, Error, Result, allow};
use crate::gateway::{Gateway, check_image_name, find_header};
use crate::host::generate_id;
use crate::network::Network;
use crate::record::{Phase, Record, compute_end_ms, now_ms};
use crate::sandbox::Sandbox;
use crate::templates::{find_snapshot_of_build, find_template_id};

/// Programs expect an account `user` with sudo. No program gains privileges in a sandbox, so an
/// image without that account gets it as a second name of root.
const ADD_USER: &str = "grep -qs ^user: /etc/passwd || \
    { mkdir -p /home/user && echo user:x:0:0::/home/user:/bin/bash >>/etc/passwd; }";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NewSandbox {
    #[serde(rename = "templateID")]
    template: String,
    timeout: Option<u32>,
    metadata: Option<BTreeMap<String, String>>,
    env_vars: Option<BTreeMap<String, String>>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u32>,
    #[serde(rename = "allow_internet_access")]
    has_internet: Option<bool>,
    network: Option<Network>,
    cpu_count: Option<u32>,
    auto_pause: Option<bool>,
    auto_pause_memory: Option<bool>,
    auto_resume: Option<AutoResume>,
    volume_mounts: Option<Vec<VolumeMount>>,
}

#[derive(Deserialize)]
struct AutoResume {
    enabled: bool,
}

impl NewSandbox {
    fn cpu_millis(&self) -> Option<u32> {
        self.cpu_count.map(|count| count.saturating_mul(1000))
    }

    fn check(&self) -> Result<()> {
        let record = self.build_record();
        DurablePorts::from_metadata(&record.metadata).map_err(Error::invalid)?;
        if record.auto_pause_drops_memory && (!record.auto_pause || record.auto_resume) {
            let text = "autoPauseMemory=false needs autoPause, and excludes autoResume";
            return Err(Error::invalid(text));
        }
        Ok(())
    }

    fn build_record(&self) -> Record {
        Record {
            phase: Phase::Running,
            template: self.template.clone(),
            name: None,
            metadata: self.metadata.clone().unwrap_or_default(),
            env: self.env_vars.clone().unwrap_or_default(),
            has_internet: self.has_internet.unwrap_or(true),
            network: self.network.clone().unwrap_or_default(),
            started_ms: now_ms(),
            // At least the default while it starts. `create_sandbox` sets the real time-out later.
            end_ms: compute_end_ms(self.timeout).max(compute_end_ms(None)),
            auto_pause: self.auto_pause.unwrap_or(false),
            auto_resume: self.auto_resume.as_ref().is_some_and(|a| a.enabled),
            auto_pause_drops_memory: self.auto_pause_memory == Some(false),
            volume_mounts: self.volume_mounts.clone().unwrap_or_default(),
            ..Record::default()
        }
    }
}

pub(super) async fn create_sandbox(
    Extension(gateway): Extension<Arc<Gateway>>,
    headers: HeaderMap,
    Options(new): Options<NewSandbox>,
) -> Result<(StatusCode, Json<Value>)> {
    new.check()?;
    let key = find_header(&headers, "Idempotency-Key");
    let id = key.map_or_else(|| gateway.generate_id(), |key| gateway.derive_id(key));
    let sandbox = Sandbox::new(&gateway, &id)?;
    start_image_or_snapshot(&sandbox, &new).await?;
    let record = begin_timeout(&sandbox, new.timeout).await?;
    let limits = sandbox.read_info().await?.limits;
    Ok((
        StatusCode::CREATED,
        Json(describe_sandbox(&sandbox, &record, limits)),
    ))
}

/// Answers whether a sandbox can be created from a name without a pull.
pub(super) async fn show_alias(
    Extension(gateway): Extension<Arc<Gateway>>,
    Path(name): Path<String>,
) -> Result<Json<Value>> {
    let id = if let Some(id) = find_template_id(&gateway, &name).await? {
        id
    } else if let Some(image) = find_image(&gateway, &name).await? {
        image.name
    } else {
        find_snapshot(&gateway, &name).await?.0.id
    };
    Ok(Json(json!({"templateID": id, "public": false})))
}

async fn start_image_or_snapshot(sandbox: &Sandbox, new: &NewSandbox) -> Result<()> {
    let (gateway, name) = (&sandbox.gateway, new.template.as_str());
    if let Some(built) = find_snapshot_of_build(gateway, name).await? {
        let (record, limits) = (new.build_record(), (new.cpu_count, new.memory_mb));
        return built.start_sandbox(sandbox, record, limits).await;
    }
    if let Some(image) = find_image(gateway, name).await? {
        return start_image(sandbox, &image.name, new).await;
    }
    // Only a name with a tag or a registry is pulled, so that a mistyped template is not.
    let may_pull = is_registry_name(name) && !name.ends_with(":default");
    match find_snapshot(gateway, name).await {
        Ok(snapshot) => start_snapshot(sandbox, snapshot, new).await,
        Err(e) if e.code == Code::NotFound && may_pull => start_image(sandbox, name, new).await,
        Err(e) => Err(e),
    }
}

/// Finds the stored image that a template's name means. E2B's tag `default` means no tag.
async fn find_image(gateway: &Gateway, template: &str) -> Result<Option<ImageInfo>> {
    // Such names are those of Tidepool's own hidden images, and of teams.
    if template.starts_with('.') || check_image_name(template).is_err() {
        return Ok(None);
    }
    let name = template.strip_suffix(":default").unwrap_or(template);
    match gateway.host.ask(calls::show_image(name)).await {
        // A snapshot may have a name that no image can have.
        Err(e) if matches!(e.code, Code::NotFound | Code::Invalid) => Ok(None),
        found => found.map(Some),
    }
}

/// Starts the time-out once the sandbox is ready, so that a short one cannot end a slow creation.
async fn begin_timeout(sandbox: &Sandbox, timeout_s: Option<u32>) -> Result<Record> {
    let begun = sandbox.update_record(|record| {
        (record.end_ms, record.timeout_s) = (compute_end_ms(timeout_s), timeout_s);
        sandbox.note_token(record);
        Ok(())
    });
    begun.await
}

async fn start_image(sandbox: &Sandbox, image: &str, new: &NewSandbox) -> Result<()> {
    let record = new.build_record();
    let AgentSettings { agent, model_at } = AgentSettings::from_metadata(&record.metadata);
    let create = CreateSandbox {
        agent,
        model_at,
        name: sandbox.id.clone(),
        image: check_image_name(image)?.to_owned(),
        cpu_millis: new.cpu_millis(),
        memory_bytes: new.memory_mb.map(|mb| u64::from(mb) << 20),
        network: record.has_internet,
        volumes: record.list_volumes()?,
        egress: record.network.build_policy(record.has_internet)?,
        annotation: record.encode(),
        key: sandbox.id.clone(),
        ..CreateSandbox::default()
    };
    make_once(sandbox, calls::create_sandbox(&create)).await?;
    let add_user = ExecRequest {
        argv: ["/bin/sh", "-c", ADD_USER].map(String::from).into(),
        user: Some("0".into()),
        cwd: Some("/".into()),
        key: "e2b-add-user".into(),
        ..ExecRequest::default()
    };
    if Command::new(sandbox, add_user).wait_for_end().await? == ExitStatus::Code(0) {
        return Ok(());
    }
    sandbox.change_phase(|_| Some(Phase::Killed)).await?;
    Err(Error::invalid(format!(
        "cannot add a user to {image}: it needs sh and mkdir"
    )))
}

async fn start_snapshot(
    sandbox: &Sandbox,
    (snapshot, taken): (Sandbox, Record),
    new: &NewSandbox,
) -> Result<()> {
    if new.memory_mb.is_some() || new.has_internet == Some(false) && taken.has_internet {
        return Err(Error::not_offered(
            "other memory or internet access than a snapshot has",
        ));
    }
    let mut record = new.build_record();
    if !record.volume_mounts.is_empty() {
        return Err(Error::not_offered("volumes in a sandbox from a snapshot"));
    }
    let agent = AgentSettings::from_metadata(&record.metadata);
    if !agent.is_empty() && agent != AgentSettings::from_metadata(&taken.metadata) {
        return Err(Error::not_offered(
            "another agent or other model servers than a snapshot has",
        ));
    }
    record.env = taken.env.into_iter().chain(record.env).collect();
    let egress = record.network.build_policy(record.has_internet)?;
    if egress.is_none() {
        (record.has_internet, record.network) = (taken.has_internet, taken.network);
    }
    (record.user, record.workdir) = (taken.user, taken.workdir);
    let fork = ForkRequest {
        egress,
        cpu_millis: new.cpu_millis(),
        name: sandbox.id.clone(),
        annotation: record.encode(),
        key: sandbox.id.clone(),
        ..ForkRequest::default()
    };
    make_once(sandbox, calls::fork_sandbox(&snapshot.id, &fork)).await
}

/// Makes a sandbox, unless a request with the same idempotency key has taken its name.
async fn make_once<T>(sandbox: &Sandbox, call: Call<T>) -> Result<()> {
    allow(Code::Conflict, sandbox.gateway.host.ask(call).await).map(drop)
}

#[derive(Deserialize)]
pub(super) struct NewForks {
    timeout: Option<u32>,
    count: Option<u32>,
}

pub(super) async fn fork_sandbox(
    parent: Sandbox,
    Options(new): Options<NewForks>,
) -> Result<(StatusCode, Json<Vec<Value>>)> {
    let record = Record {
        phase: Phase::Running,
        started_ms: now_ms(),
        // At least the default while the forks start. `begin_timeout` sets the real time-out.
        end_ms: compute_end_ms(new.timeout).max(compute_end_ms(None)),
        ..parent.read_record().await?
    };
    // Under E2B, the writes of a fork would reach the volume.
    if record.list_volumes()?.iter().any(|mount| !mount.read_only) {
        return Err(Error::not_offered(
            "forks of a sandbox that writes a volume",
        ));
    }
    let count = new.count.unwrap_or(1);
    let request = ForkMany {
        name: generate_id(),
        count,
        // Knowing an id gives access to that sandbox's ports, so forks get random ids, not numbers.
        names: (0..count.min(MAX_FORKS))
            .map(|_| parent.gateway.generate_id())
            .collect(),
        checkpoint: None,
        files_only: false,
        verify: false,
        writes: None,
        annotation: record.encode(),
        key: generate_id(),
    };
    let forks: Forks = parent
        .gateway
        .host
        .ask(calls::fork_many(&parent.id, &request))
        .await?;
    let describe_failure = |error: Error| json!({"error": error.to_json()});
    let mut results = Vec::new();
    for made in forks.made {
        let fork = Sandbox::new(&parent.gateway, &made.sandbox.name)?;
        results.push(match begin_timeout(&fork, new.timeout).await {
            Ok(record) => json!({"sandbox": describe_sandbox(&fork, &record, made.sandbox.limits)}),
            Err(e) => describe_failure(e),
        });
    }
    let errors = forks.failed.iter().map(|f| Code::Failed.because(&f.reason));
    results.extend(errors.map(describe_failure));
    Ok((StatusCode::CREATED, Json(results)))
}
