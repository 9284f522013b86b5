//! The daemon from its start to its end. `main.rs` calls it.
//!
//! It is in the library, because a program that awaits a library's futures compiles them again.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_startup::service_manager;

use crate::api;
use crate::config::Config;
use crate::daemon::architecture::check_architecture;
use crate::daemon::startup::{check_host, start_daemon};
use crate::daemon::stop::{Stop, StopSignals};
use crate::error::{Context, HostError, Result};
use crate::host::Host;

/// The futures of a restore need more than the default stack in a build without optimisation.
const STACK_BYTES: usize = 8 << 20;

/// How long the end waits for blocking work. A capture may wait for files that only a task of this
/// daemon could fetch, so it would never end. The next daemon repeats such work, as after a crash.
const BLOCKING_WAIT: Duration = Duration::from_secs(5);

/// Runs the daemon until a signal or a failure of its store node ends it.
pub fn run_daemon(config: Config) -> Result<()> {
    let runtime = build_runtime()?;
    let ended = runtime.block_on(run(config));
    runtime.shutdown_timeout(BLOCKING_WAIT);
    ended
}

pub(crate) fn build_runtime() -> Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let built = builder.thread_stack_size(STACK_BYTES).enable_all().build();
    built.context("starting threads")
}

async fn run(config: Config) -> Result<()> {
    check_architecture(std::env::consts::ARCH)?;
    if config.check {
        return check_host(&config).await;
    }
    let socket = config.socket.clone();
    let (daemon, tls_listener) = start_daemon(config).await?;
    let mut signals = StopSignals::listen()?;
    let host = &daemon.host;
    api::serve_tcp(host.config.model_listen, api::model::router(host.clone())).await?;
    let for_monitors = api::metrics_router(daemon.clone());
    api::serve_tcp(host.config.metrics_listen, for_monitors).await?;
    // Listen last, so that clients connect only after running sandboxes are adopted.
    let listener = api::listen(&socket).await?;
    serve_e2b(host).await?;
    tracing::info!(socket = %socket.display(), "ready");
    service_manager::report_ready();
    if let Some(listener) = tls_listener {
        tasks::spawn(api::serve_tls(listener, daemon.clone()));
    }
    let (mut failed, mut stop) = (None, Stop::Daemon);
    // Stopping does not wait for open responses. Turns run in their own tasks, and `shutdown` waits
    // for their commits.
    tokio::select! {
        done = api::serve_socket(listener, daemon.clone()) => {
            if let Err(e) = done {
                tracing::error!(error = %e, "the API stopped");
            }
        }
        asked = signals.wait_for_stop() => stop = asked,
        e = daemon.wait_for_store_failure() => failed = Some(e),
    }
    let _ = std::fs::remove_file(&socket);
    daemon.shutdown(stop).await;
    failed.map_or(Ok(()), Err)
}

/// Serves the E2B API in the background, if the options ask for it.
async fn serve_e2b(host: &Arc<Host>) -> Result<()> {
    let config = &host.config;
    let routes = api::e2b::start_router(host);
    let Some(addr) = config.e2b else {
        return Ok(());
    };
    let Some((chain, key)) = config.e2b_tls_cert.clone().zip(config.e2b_tls_key.clone()) else {
        return api::serve_tcp(Some(addr), routes).await;
    };
    let served = tidepool_e2b::serve_https(addr, routes, tidepool_e2b::TlsFiles { chain, key });
    served.await.map_err(HostError::invalid)
}
