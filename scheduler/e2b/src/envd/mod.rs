//! The gateway's stand-in for envd, the server that E2B runs inside each sandbox. Every request
//! needs the sandbox's access token, or for `/files` a URL signed with it.

mod caller;
mod connect;
mod downloads;
mod entries;
mod messages;
mod processes;
mod signals;
mod terminals;
mod uploads;
mod watchers;

use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};

use crate::envd::caller::Caller;
use crate::envd::connect::{client_stream, server_stream, unary};
use crate::error::Result;
use crate::gateway::Gateway;

pub(crate) fn router() -> Router<Arc<Gateway>> {
    let process = Router::new()
        .route("/Start", server_stream(processes::start_process))
        .route("/Connect", server_stream(processes::connect_process))
        .route("/List", unary(processes::list_processes))
        .route("/Update", unary(processes::resize_terminal))
        .route("/SendInput", unary(processes::append_input))
        .route("/StreamInput", client_stream(processes::stream_input))
        .route("/CloseStdin", unary(processes::close_stdin))
        .route("/SendSignal", unary(processes::signal_process));
    let filesystem = Router::new()
        .route("/Stat", unary(entries::stat_entry))
        .route("/ListDir", unary(entries::list_dir))
        .route("/MakeDir", unary(entries::make_dir))
        .route("/Move", unary(entries::move_entry))
        .route("/Remove", unary(entries::remove_entry))
        .route("/WatchDir", server_stream(watchers::watch_dir))
        .route("/CreateWatcher", unary(watchers::create_watcher))
        .route("/GetWatcherEvents", unary(watchers::take_events))
        .route("/RemoveWatcher", unary(watchers::remove_watcher));
    Router::new()
        .nest("/process.Process", process)
        .nest("/filesystem.Filesystem", filesystem)
        .route(
            "/files",
            get(downloads::download_file).post(uploads::upload_files),
        )
        .route("/envs", get(|caller: Caller| async { Json(caller.env) }))
        .route("/health", get(check_health))
}

async fn check_health(caller: Caller) -> Result<StatusCode> {
    let runs = caller.serve(|caller| async move { caller.sandbox.wait_until_running().await });
    runs.await.map(|()| StatusCode::NO_CONTENT)
}
