//! Requests of operators about backups. `api::router` admits only operators to them.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::response::Response;
use tidepool_proto::api::Event;
use tidepool_proto::api::backup::*;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use super::responses::{LINES, stream_work};
use crate::daemon::Daemon;
use crate::error::Result;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(list_backups))
        .routes(routes!(create_backup))
        .routes(routes!(show_backup))
        .routes(routes!(verify_backup))
        .routes(routes!(restore_backup))
        .routes(routes!(prune_backups))
        .routes(routes!(remove_backup))
}

/// Lists the backups at a location.
#[utoipa::path(
    get, path = "/v1/backups", tag = "backups",
    params(BackupLocation), responses((status = 200, body = BackupList)),
)]
async fn list_backups(
    State(daemon): WithDaemon,
    Query(query): Query<BackupLocation>,
) -> Result<Json<BackupList>> {
    let repository = daemon.backups.open(query.location.as_deref()).await?;
    Ok(Json(repository.list_backups().await?))
}

/// Makes a backup of all sandboxes and images of this host's domain.
///
/// The backup lacks those that are damaged in the store, and names them in `missing`.
#[utoipa::path(
    post, path = "/v1/backups", tag = "backups", request_body = BackupLocation,
    responses((status = 200, body = Event<CreatedBackup>, content_type = LINES)),
)]
async fn create_backup(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<BackupLocation>,
) -> Response {
    stream_work(|report| async move {
        let location = request.location.as_deref();
        let created = daemon.backups.create(location, report).await?;
        let number = created.backup.number;
        let event = actor.managed("backup.created", format!("made backup {number}"));
        daemon
            .host
            .events
            .record(event.with("backup", number))
            .await;
        Ok(created)
    })
}

/// Lists the sandboxes and images of a backup.
#[utoipa::path(
    get, path = "/v1/backups/contents", tag = "backups",
    params(BackupChoice), responses((status = 200, body = BackupContents)),
)]
async fn show_backup(
    State(daemon): WithDaemon,
    Query(query): Query<BackupChoice>,
) -> Result<Json<BackupContents>> {
    let repository = daemon.backups.open(query.location.as_deref()).await?;
    let contents = tidepool_store_backup::show_backup(&repository, query.backup);
    Ok(Json(contents.await?))
}

/// Reads a whole backup, and names the sandboxes and images that it cannot restore.
#[utoipa::path(
    post, path = "/v1/backups/verify", tag = "backups", request_body = BackupChoice,
    responses((status = 200, body = Event<VerifiedBackup>, content_type = LINES)),
)]
async fn verify_backup(State(daemon): WithDaemon, Json(request): Json<BackupChoice>) -> Response {
    stream_work(|report| async move { daemon.backups.verify(&request, report).await })
}

/// Restores sandboxes and images from a backup, and starts the sandboxes that ran.
///
/// It changes no sandbox that the cluster has. The failure of a single one is in `failed`.
#[utoipa::path(
    post, path = "/v1/backups/restore", tag = "backups", request_body = RestoreBackup,
    responses((status = 200, body = Event<RestoredBackup>, content_type = LINES)),
)]
async fn restore_backup(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RestoreBackup>,
) -> Response {
    stream_work(|report| async move {
        let restored = daemon.backups.restore(&request, report).await?;
        let number = restored.backup.number;
        let event = (actor.managed("backup.restored", format!("restored from backup {number}")))
            .with("backup", number)
            .with("sandboxes", restored.sandboxes.len())
            .with("failed", restored.failed.len());
        daemon.host.events.record(event).await;
        Ok(restored)
    })
}

/// Deletes this cluster's backups that the host's options do not keep.
#[utoipa::path(
    post, path = "/v1/backups/prune", tag = "backups", request_body = PruneBackups,
    responses((status = 200, body = Event<PrunedBackups>, content_type = LINES)),
)]
async fn prune_backups(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<PruneBackups>,
) -> Response {
    stream_work(|_| async move {
        let pruned = daemon.backups.prune(&request).await?;
        record_removal(&daemon, &actor, &pruned).await;
        Ok(pruned)
    })
}

/// Deletes one backup.
#[utoipa::path(
    post, path = "/v1/backups/remove", tag = "backups", request_body = RemoveBackup,
    responses((status = 200, body = Event<PrunedBackups>, content_type = LINES)),
)]
async fn remove_backup(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RemoveBackup>,
) -> Response {
    stream_work(|_| async move {
        let removed = daemon.backups.remove(&request).await?;
        record_removal(&daemon, &actor, &removed).await;
        Ok(removed)
    })
}

async fn record_removal(daemon: &Daemon, actor: &Actor, pruned: &PrunedBackups) {
    if !pruned.dry_run && !pruned.removed.is_empty() {
        let message = format!("deleted the backups {:?}", pruned.removed);
        let event = actor.managed("backup.removed", message);
        daemon.host.events.record(event).await;
    }
}
