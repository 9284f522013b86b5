//! Image builds. The API calls this; `scheduler/builder` does the work, on a thread of its own.

mod cache;
mod store;
mod used_images;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use tidepool_basics::tasks;
use tidepool_builder::BuildError;
use tidepool_fs::images::ImportLimits;
use tidepool_proto::SandboxId;
use tidepool_proto::api::teams::TeamInfo;
use tidepool_proto::api::{BuildEvent, BuildImage, ImageInfo, PruneBuilds, PrunedBuilds};
use tidepool_proto::teams::qualify;
use tidepool_runtime::{Network, SandboxSpec};
use tidepool_scheduler_core::quotas::GRACE_MS;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};

use self::cache::{Cache, Entry};
use self::store::HostBuildStore;
use self::used_images::UsedImages;
use crate::backend::BUILD_PREFIX;
use crate::error::{Context, HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::images::records::normalize_name;
use crate::operations::quotas::{QuotaShare, fit_default_memory, limit_cpus};
use crate::progress::{QUEUED_EVENTS, Reporter};
use crate::teams::Team;

/// The builds that a daemon runs at once. Others wait.
static BUILD_SLOTS: Semaphore = Semaphore::const_new(32);
const RENEWAL_PAUSE: Duration = Duration::from_millis(GRACE_MS / 3);
/// The builder walks trees by recursion.
const STACK_BYTES: usize = 32 << 20;
const MAX_KEY: usize = 128;
/// An upload claims disk space in steps of this size.
const SPACE_STEP: u64 = 64 << 20;

/// Starts a build, and returns its events. Dropping them ends the build.
pub(crate) fn start_build(
    host: Arc<Host>,
    team: Option<Arc<Team>>,
    mut request: BuildImage,
    describe: impl FnOnce(&ImageInfo) -> NewEvent + Send + 'static,
) -> Result<mpsc::Receiver<BuildEvent>> {
    if !request.name.is_empty() {
        request.name = normalize_name(&request.name)?;
    }
    let (events, receiver) = mpsc::channel(QUEUED_EVENTS);
    tasks::spawn(async move {
        let _slot = BUILD_SLOTS.acquire().await;
        let is_named = !request.name.is_empty();
        let built = match team {
            Some(team) => build_within_quotas(&host, &team.info, request, events.clone()).await,
            None => {
                run_builder(
                    host.clone(),
                    None,
                    build_spec(&request),
                    request,
                    events.clone(),
                )
                .await
            }
        };
        if is_named && let Ok(image) = &built {
            host.events.record(describe(image)).await;
        }
        let last = match built {
            Ok(image) => BuildEvent::Done {
                result: Box::new(image),
            },
            Err(e) => e.into_event(),
        };
        let _ = events.send(last).await;
    });
    Ok(receiver)
}

/// A build counts as a sandbox of its team. It has no assignment, so it renews its reservation.
async fn build_within_quotas(
    host: &Arc<Host>,
    team: &TeamInfo,
    request: BuildImage,
    events: mpsc::Sender<BuildEvent>,
) -> Result<ImageInfo, BuildError> {
    let mut spec = host.limits.complete(build_spec(&request), 0);
    limit_cpus(&mut spec, &team.settings);
    if request.memory_bytes.is_none() {
        fit_default_memory(&mut spec, &team.settings);
    }
    let share = QuotaShare {
        host,
        name: &qualify(Some(&team.name), "build"),
        id: SandboxId(rand::random()),
        spec: &spec,
        model_at: &[],
    };
    // A build without commands starts no container.
    let may_run = !request.dockerfile.is_empty() || !request.steps.is_empty();
    if may_run
        && team
            .settings
            .isolation
            .is_some_and(|demand| !demand.is_container())
    {
        let text = format!(
            "team {} needs microVMs, and builds run in containers; import or pull the image",
            team.name
        );
        return Err(HostError::new(tidepool_proto::ErrorKind::Denied, text).into());
    }
    let team = Some(team.name.clone());
    let mut build = pin!(run_builder(
        host.clone(),
        team,
        spec.clone(),
        request,
        events
    ));
    if !may_run {
        return build.await;
    }
    share.reserve().await?;
    loop {
        if let Ok(built) = tokio::time::timeout(RENEWAL_PAUSE, &mut build).await {
            share.release().await;
            return built;
        }
        if let Err(error) = share.reserve().await {
            tracing::warn!(build = share.name, %error, "cannot renew a reservation");
        }
    }
}

async fn run_builder(
    host: Arc<Host>,
    team: Option<String>,
    spec: SandboxSpec,
    request: BuildImage,
    events: mpsc::Sender<BuildEvent>,
) -> Result<ImageInfo, BuildError> {
    let (runtime, (done, result)) = (Handle::current(), oneshot::channel());
    let used = Arc::new(UsedImages::default());
    let shared = (host.clone(), used.clone());
    let build = move || {
        let (host, used) = shared;
        let _runtime = runtime.enter();
        let progress = events.clone();
        let report = Reporter::new(move |now| {
            let _ = progress.try_send(BuildEvent::Progress(now));
        });
        let store = HostBuildStore::new(&host, team.as_deref(), &used, report);
        let backend = host.backends.choose(&spec);
        let executor = backend.and_then(|backend| backend.open_executor(spec, events.clone()));
        let built = executor.map_err(BuildError::from).and_then(|mut executor| {
            tidepool_builder::build_image(&request, &store, &mut *executor, &events)
        });
        let _ = done.send(built);
    };
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let started = thread.name("build".into()).spawn(build);
    started.context("starting a thread for the build")?;
    let ended = |_| HostError::failed("the builder panicked; see the daemon's log");
    tokio::select! {
        built = result => built.map_err(ended)?,
        never = used.keep_renewing(&host) => never,
    }
}

fn build_spec(request: &BuildImage) -> SandboxSpec {
    SandboxSpec {
        network: match (request.network, request.private_networks) {
            (false, _) => Network::None,
            (true, false) => Network::Nat,
            (true, true) => Network::PrivateNat,
        },
        memory_bytes: request.memory_bytes,
        disk_bytes: request.disk_bytes,
        ..SandboxSpec::default()
    }
}

/// Ends the commands of all builds when the daemon stops, since no later one adopts them.
pub(crate) async fn end_commands(host: &Host) {
    for name in host.backends.list_instances().unwrap_or_default() {
        if name.as_str().starts_with(BUILD_PREFIX)
            && let Err(error) = host.backends.destroy(&name).await
        {
            tracing::warn!(%name, %error, "cannot end the command of a build");
        }
    }
}

fn check_key(key: &str) -> Result<()> {
    // The builder's own keys have a space.
    if key.is_empty() || key.len() > MAX_KEY || key.contains(' ') {
        let text = format!("the key of a context has 1 to {MAX_KEY} bytes, and no space");
        return Err(HostError::invalid(text));
    }
    Ok(())
}

pub(crate) async fn show_context(host: &Host, team: Option<&str>, key: &str) -> Result<ImageInfo> {
    check_key(key)?;
    let found = Cache { host, team }.find(Entry::Context(key)).await?;
    found.ok_or_else(|| HostError::not_found(format!("there is no context {key:?}")))
}

/// Stores a tar as a context. One that has the key already stays.
pub(crate) async fn upload_context(
    host: &Host,
    team: Option<&str>,
    key: &str,
    archive: Body,
) -> Result<ImageInfo> {
    check_key(key)?;
    let staged = host.images.local.stage_import().await?;
    let path = staged.path().join("context");
    let (writing, limit) = ("writing the context to disk", ImportLimits::default().bytes);
    let mut file = tokio::fs::File::create(&path).await.context(writing)?;
    let (mut pieces, mut bytes) = (archive.into_data_stream(), 0);
    while let Some(piece) = pieces.next().await {
        let piece =
            piece.map_err(|e| HostError::invalid(format!("the upload was cut off: {e}")))?;
        let steps = bytes / SPACE_STEP;
        bytes += piece.len() as u64;
        if bytes > limit {
            return Err(HostError::invalid(format!(
                "a context or a bind has at most {} GiB; a build can leave files out by \
                 .dockerignore",
                limit >> 30
            )));
        }
        if bytes / SPACE_STEP > steps {
            drop(host.disks.space.promise(SPACE_STEP, "the context")?);
        }
        file.write_all(&piece).await.context(writing)?;
    }
    file.flush().await.context(writing)?;
    Cache { host, team }.import_context(key, &path).await
}

/// Removes old entries of the cache.
pub(crate) async fn prune_builds(
    host: &Host,
    team: Option<&str>,
    request: &PruneBuilds,
) -> Result<PrunedBuilds> {
    Cache { host, team }.prune(request).await
}
