//! The creation of sandboxes. The API calls [`create_sandbox`]; forks share its first step.
//!
//! A creation may be cut short at any point. The store learns the name before anything is made
//! here, and a creation is reported only after its first checkpoint. So the daemon removes every
//! sandbox without a committed turn at its next start.

use std::path::PathBuf;
use std::sync::Arc;

use tidepool_egress::list_named_servers;
use tidepool_model_proxy::Services;
use tidepool_proto::api::egress::EgressPolicy;
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::api::*;
use tidepool_proto::ids::valid_label;
use tidepool_proto::labels::check_labels;
use tidepool_proto::placement::Demand;
use tidepool_proto::teams::{find_team, strip_team};
use tidepool_proto::{ErrorKind, RefusalReason, SandboxId, TurnNo};
use tidepool_runtime::{HostMount, Network, SandboxSpec};
use tidepool_scheduler_core::ignore::IgnoreRules;

use crate::backend::abilities::check_parts;
use crate::clock::now_ms;
use crate::egress::model_servers::ModelGrants;
use crate::error::{HostError, Result, chain};
use crate::host::Host;
use crate::host::lapses::start_under_lease;
use crate::models::list_variables;
use crate::operations::attach::{self, Attachments};
use crate::operations::egress::apply_policy;
use crate::operations::groups::plan::plan_group;
use crate::operations::groups::start_order::start_new_group;
use crate::operations::image_settings::{
    check_user, list_differences, make_volume_dirs, make_workdir,
};
use crate::operations::isolation::{add_need, choose_isolation, choose_memory};
use crate::operations::lifecycle::discard_sandbox;
use crate::operations::lifetimes::begin_lifetime;
use crate::operations::own_size::{choose_own_size, is_own_size_default};
use crate::operations::quotas::{QuotaShare, fit_default_memory, limit_cpus};
use crate::operations::repeated::{describe_complete, find_made};
use crate::progress::Reporter;
use crate::sandbox::ignore_rules::{find_profile, list_ignore_rules};
use crate::sandbox::main_command::plan_main_command;
use crate::sandbox::origin::Origin;
use crate::sandbox::record::{SandboxRecord, check_annotation};
use crate::sandbox::unknown_fields::UnknownFields;
use crate::sandbox::{Sandbox, TurnState};
use crate::state::room::Promise;
use crate::state::settings::check_nested_namespaces;
use crate::turn::command::FinishedCommand;

/// The longest name of a sandbox, in bytes.
const MAX_NAME: usize = 63;

/// Creates a sandbox, starts it and commits its first checkpoint. `why` is the reason why it starts
/// on this host.
pub(crate) async fn create_sandbox(
    host: &Host,
    mut request: CreateSandbox,
    why: &str,
    report: Reporter,
) -> Result<SandboxInfo> {
    check_sandbox_name(&request.name)?;
    host.check_needs(&request.needs)?;
    check_labels(&request.labels).map_err(HostError::invalid)?;
    attach::check_request(&request)?;
    // A request of an earlier release lacks this field, and its retry must be recognised.
    let main_command = plan_main_command(request.main_key.take(), request.remove_after_main)?;
    let origin = Origin::of(&request.key, &request)?;
    let team = admit_to_team(host, &request.name).await?;
    let (group, image) = match Box::pin(plan_group(host, &mut request, &report)).await? {
        Some((group, image)) => (Some(group), image),
        None => (
            None,
            host.images.obtain_image(&request.image, &report).await?,
        ),
    };
    let workdir = Some(request.cwd.as_ref().unwrap_or(&image.cwd).clone());
    let workdir = workdir.filter(|dir| dir.len() > 1);
    let declared = (group.as_ref()).map_or(vec![image.volumes.clone()], |own| own.declared.clone());
    let mut record = build_record(host, &request, image, origin, team.as_ref())?;
    join_team(&mut record, team.as_ref());
    record.main_command = main_command;
    let own = group.map(|group| group.complete_record(host, &mut record, team.as_ref()));
    let own = own.transpose()?;
    let is_default = is_own_size_default(host, team.as_ref());
    choose_own_size(&mut record, request.own_size, is_default)?;
    check_parts(&record.name, &record.spec, attach::list_accesses(&request))?;
    let attachments = Attachments::prepare(host, &request, &mut record, own, &report);
    let mut attachments = Box::pin(attachments).await?;
    add_need(host, &mut record)?;
    let models = ModelGrants::new(host, team.as_ref());
    models.check_named(&record)?;
    models.complete_record(&mut record);
    let for_models = (!record.model_at.is_empty()).then(|| EgressPolicy {
        allow_others: request.network,
        ..EgressPolicy::default()
    });
    if let Some(policy) = request.egress.or(for_models) {
        apply_policy(host, &mut record, policy, false).await?;
    }
    let (name, origin) = (record.name.clone(), record.origin.clone());
    let _promise = admit_new(host, &name, &host.describe_new(&name, &[])).await?;
    let backend = host.backends.choose(&record.spec).ok();
    let spare = backend.and_then(|backend| backend.reserve_spare(record.image, &record.spec));
    let id = spare.unwrap_or_else(|| SandboxId(rand::random()));
    let sandbox = match register_sandbox(host, id, record, why).await {
        Ok(sandbox) => sandbox,
        Err(e) => {
            // The name may be taken by an earlier try of this request. Otherwise this fails.
            let made = find_made(host, &name, origin.as_ref(), e).await?;
            return describe_complete(host, &made).await;
        }
    };
    let mut state = sandbox.lock_turn_state().await;
    let mut warnings = Vec::new();
    let start = Box::pin(async {
        let epoch = state.epoch;
        let running = match &mut attachments {
            Some(mounts) => Box::pin(mounts.start(host, &sandbox, epoch, &report)).await,
            None => host.launcher.start_fresh(&sandbox, epoch, &report).await,
        };
        let running = state.running.insert(running?);
        if let Some(dir) = &workdir {
            make_workdir(&running.init, dir).await?;
        }
        make_volume_dirs(running.instance.list_members(), &declared).await?;
        warnings = Box::pin(start_new_group(host, running, &report)).await?;
        if !sandbox.record.spec.ulimits.is_empty() {
            warnings = list_differences(&running.init, &[]).await?;
        }
        let spec = &sandbox.record.spec;
        if spec.nested_namespaces && host.backends.choose(spec)?.depends_on_host() {
            warnings.extend(check_nested_namespaces());
        }
        Ok(())
    });
    let started = start_under_lease(host, &sandbox, start).await;
    let committed = async {
        started?;
        host.publish_running(&sandbox, &state).await;
        let creation = FinishedCommand {
            // The programs of a group run already, and may hold what no dump can keep.
            must_commit: sandbox.record.spec.group.is_some(),
            rests_on: attachments.as_ref().map(Attachments::round),
            ..FinishedCommand::new("create".into(), String::new())
        };
        sandbox
            .turns(host)
            .end_turn(&mut state, creation, None)
            .await
    };
    if let Err(e) = committed.await {
        discard_sandbox(host, &sandbox, &mut state).await;
        drop(state);
        let e = host.start_trials.explain_failure(e).await;
        return Err(e.context(format!("creating {name}")));
    }
    host.start_trials.note_creation();
    let mut info = host.sandboxes.describe(&sandbox);
    info.warnings.extend(warnings);
    Ok(info)
}

/// Checks a request, and completes it with the image's settings and this host's limits.
fn build_record(
    host: &Host,
    request: &CreateSandbox,
    image: ImageInfo,
    origin: Option<Origin>,
    team: Option<&TeamSettings>,
) -> Result<SandboxRecord> {
    let mut services = host.models.list_services(&request.model_urls)?;
    if team.is_some_and(|team| !team.accounts) {
        services.remove_keys();
    }
    let mut spec = build_spec(request, &image, &services)?;
    spec.isolation = choose_isolation(host, request.isolation, team)?;
    spec.memory_bytes = spec.memory_bytes.or(choose_memory(host, spec.isolation));
    let mut spec = host.limits.complete(spec, 0);
    if let Some(team) = team.filter(|_| request.memory_bytes.is_none()) {
        fit_default_memory(&mut spec, team);
    }
    spec.validate().map_err(HostError::from)?;
    let rules = list_ignore_rules(&host.config.ignore, &request.agent, &request.ignore)?;
    IgnoreRules::new(&rules).map_err(HostError::invalid)?;
    let fallback = request.if_unrestorable.unwrap_or(Fallback::Files);
    let lifetime = begin_lifetime(request)?;
    let model_at = list_named_servers(&request.model_at);
    Ok(SandboxRecord {
        name: request.name.clone(),
        ignore: request.ignore.clone(),
        agent: request.agent.clone(),
        model_urls: request.model_urls.clone(),
        model_at: model_at.to_vec(),
        has_default_models: false,
        refuses_default_models: model_at != request.model_at,
        host_size_cause: None,
        accept_older: fallback == Fallback::Older,
        accept_files: fallback == Fallback::Files,
        require_processes: request.require_processes,
        durability: request.durability,
        skip_untouched_servers: request.skip_untouched_servers,
        annotation: request.annotation.clone(),
        origin,
        image_name: image.name,
        image: image.tree,
        domain: host.store.domain.clone(),
        spec,
        init_nonce: rand::random(),
        created_ms: now_ms(),
        lineage: Vec::new(),
        forked_from: None,
        unsealed_turns: None,
        pause: None,
        unsaved: None,
        asleep_since_ms: None,
        is_sleep_unasked: false,
        owner: None,
        sleep_after_s: request.sleep_after_s,
        lifetime,
        has_expired: false,
        main_command: None,
        labels: request.labels.clone(),
        needs: request.needs.clone(),
        volumes: Vec::new(),
        egress: None,
        unknown: UnknownFields::default(),
    })
}

/// Returns the settings of a new sandbox's team. Fails if that may store no more.
pub(crate) async fn admit_to_team(host: &Host, name: &str) -> Result<Option<TeamSettings>> {
    let Some(team) = find_team(name) else {
        return Ok(None);
    };
    let team = host.teams.require_team(team).await?;
    if let Err(refusal) = host.teams.storage.check(&team.info).await
        && !is_name_taken(host, name).await?
    {
        return Err(refusal);
    }
    Ok(Some(team.info.settings.clone()))
}

pub(crate) fn join_team(record: &mut SandboxRecord, team: Option<&TeamSettings>) {
    if let Some(team) = team {
        limit_cpus(&mut record.spec, team);
    }
}

/// A repeated request must find its sandbox, even if that one has used up the quota.
async fn is_name_taken(host: &Host, name: &str) -> Result<bool> {
    Ok(host.store.client.sandbox_by_name(name).await?.is_some())
}

/// Sets memory aside for a new sandbox. A repeated request needs none to find its first try.
pub(crate) async fn admit_new(host: &Host, name: &str, demand: &Demand) -> Result<Option<Promise>> {
    match host.room.admit(demand, None) {
        Ok(promise) => Ok(Some(promise)),
        Err(_) if is_name_taken(host, name).await? => Ok(None),
        Err(refusal) => Err(refusal.context(format!("creating {name}"))),
    }
}

/// Reserves the name of a new sandbox, and its part of its team's quotas.
pub(crate) async fn register_sandbox(
    host: &Host,
    id: SandboxId,
    record: SandboxRecord,
    why: &str,
) -> Result<Arc<Sandbox>> {
    let (name, spec) = (&record.name.clone(), &record.spec.clone());
    let share = QuotaShare {
        host,
        name,
        id,
        spec,
        model_at: &record.model_at.clone(),
    };
    if let Err(refusal) = share.reserve().await {
        if is_name_taken(host, name).await? {
            return Err(HostError::conflict(format!(
                "a sandbox {name} exists already"
            )));
        }
        return Err(refusal);
    }
    let registered = register_name(host, id, record, why).await;
    if registered.is_err() {
        share.release().await;
    }
    registered
}

/// Makes the record of a sandbox in the store. That is enough for one that does not start.
pub(crate) async fn register_name(
    host: &Host,
    id: SandboxId,
    record: SandboxRecord,
    why: &str,
) -> Result<Arc<Sandbox>> {
    check_annotation(&record.annotation)?;
    host.room.note_new_id(&record.name, id);
    // Claim before creating: if this host dies, the next holder deletes the unfinished sandbox.
    let _work = host.membership.as_ref().map(|m| m.begin_work(id));
    let claim = host.claims.claim_sandbox(id, &record.needs, why);
    let assignment = claim.await?;
    let sealed = record.seal(&host.store);
    let created = host.store.client.create_sandbox(id, &record.name, sealed);
    let epoch = match created.await {
        Ok(epoch) => epoch,
        Err(e) => {
            // If only the answer was lost, the sandbox exists. Keep its assignment then, so that
            // `cluster/arrival.rs` deletes it. Without a cluster, the daemon's next start does.
            if e.kind() != ErrorKind::Unavailable
                && let Err(e) = host.claims.forget_assignment(id).await
            {
                tracing::debug!(sandbox = %id, error = %e, "cannot forget an assignment");
            }
            if e.reason() == Some(RefusalReason::NameTaken) {
                let why = chain(&e);
                return Err(HostError::conflict(format!(
                    "{why}; choose another name, or remove that sandbox and forget its checkpoints"
                )));
            }
            return Err(e.into());
        }
    };
    let state = TurnState::new(epoch, TurnNo(0));
    Ok(host
        .sandboxes
        .insert_starting(id, record, state, assignment))
}

/// Refuses a name that no sandbox can have.
pub(crate) fn check_sandbox_name(name: &str) -> Result<()> {
    if valid_label(strip_team(name), MAX_NAME) {
        return Ok(());
    }
    Err(HostError::invalid(format!(
        "{name:?} cannot name a sandbox: use 1 to {MAX_NAME} letters, digits and . _ -, beginning \
         with a letter or digit"
    )))
}

fn choose_user(request: &CreateSandbox, image: &ImageInfo) -> Result<String> {
    if let Some(user) = &request.user {
        return Ok(user.clone());
    }
    check_user(image).map(|()| image.user.clone())
}

fn build_spec(
    request: &CreateSandbox,
    image: &ImageInfo,
    services: &Services,
) -> Result<SandboxSpec> {
    let of_agent = find_profile(&request.agent)?.map_or(&[][..], |profile| &profile.env);
    // They come first, so that a key or URL of the image or the user overrides them.
    let of_services = request.agent.as_ref().map(|_| list_variables(services));
    let of_services = of_services.unwrap_or_default();
    // Resolve symbolic links once, now: a sandbox may later put its own links into the path.
    let resolve = |source: &str| std::fs::canonicalize(source).unwrap_or_else(|_| source.into());
    let mounts = request.mounts.iter().map(|m| HostMount {
        source: resolve(&m.source),
        target: PathBuf::from(&m.target),
        read_only: m.read_only,
    });
    Ok(SandboxSpec {
        hostname: strip_team(&request.name).to_owned(),
        env: [of_services.as_slice(), &image.env, of_agent, &request.env].concat(),
        cwd: request.cwd.clone().unwrap_or_else(|| image.cwd.clone()),
        user: choose_user(request, image)?,
        memory_bytes: request.memory_bytes,
        pids: request.pids,
        disk_bytes: request.disk_bytes,
        cpu_millis: request.cpu_millis,
        shm_bytes: request.shm_bytes,
        tmpfs: request.tmpfs.clone(),
        ulimits: request.ulimits.clone(),
        extra_hosts: request.extra_hosts.clone(),
        network: match (
            request.network
                || request.egress.is_some()
                || !list_named_servers(&request.model_at).is_empty(),
            request.private_networks,
        ) {
            (false, _) => Network::None,
            (true, false) => Network::Nat,
            (true, true) => Network::PrivateNat,
        },
        mounts: mounts.collect(),
        nested_namespaces: request.nested_namespaces,
        ..SandboxSpec::default()
    })
}
