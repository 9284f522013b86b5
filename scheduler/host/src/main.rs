//! The daemon's process: options, logging, start, signals, end.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tidepool_host::api;
use tidepool_host::config::Config;
use tidepool_host::daemon::architecture::check_architecture;
use tidepool_host::daemon::startup::{check_host, start_daemon};
use tidepool_host::daemon::stop::{Stop, StopSignals};
use tidepool_host::disks::server as disk_server;
use tidepool_host::error::{HostError, Result};
use tidepool_host::host::Host;
use tidepool_host::images::hook as image_hook;
use tidepool_host::membership::lease_guard;
use tidepool_host::state::pod::is_in_pod;
use tidepool_runtime::{PAGE_SERVER_ARGUMENT, join_helper_cgroup, run_page_server};
use tidepool_startup::{config_file, manuals, service_manager};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

/// With this argument, `ops/api-reference` gets the OpenAPI document without a running daemon.
const PRINT_OPENAPI: &str = "--print-openapi";

/// The futures of a restore need more than the default stack in a build without optimisation.
const STACK_BYTES: usize = 8 << 20;

/// How long the end waits for blocking work. A capture may wait for files that only a task of this
/// daemon could fetch, so it would never end. The next daemon repeats such work, as after a crash.
const BLOCKING_WAIT: Duration = Duration::from_secs(5);

// The version stands here, so that a new commit leaves the library as it is.
#[derive(clap::Parser)]
#[command(name = "tidepool-host", version = tidepool_version::version!())]
#[command(mut_args = add_heading)]
struct Cli {
    #[command(flatten)]
    config: Config,
}

/// Lists an option in `--help` under the title of its section in the packaged `host.toml`.
fn add_heading(option: clap::Arg) -> clap::Arg {
    const SAMPLE: &str = include_str!("../../../ops/packaging/host.toml");
    let setting = format!("\n#{} = ", option.get_long().unwrap_or_default());
    let mut sections = SAMPLE.split("\n### ").skip(1);
    let section = sections.find(|section| section.contains(&setting));
    let Some(title) = section.and_then(|section| section.split(['.', '\n']).next()) else {
        return option;
    };
    let (initial, rest) = title.split_at(1);
    let heading: &str = format!("Options for {}{rest}", initial.to_lowercase()).leak();
    option.help_heading(heading)
}

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let first = arguments.next();
    leave_cgroup_if_helper(first.as_ref().and_then(|first| first.to_str()));
    match first {
        Some(first) if first == lease_guard::ARGUMENT => return lease_guard::run(arguments),
        Some(first) if first == image_hook::ARGUMENT => return image_hook::run(),
        Some(first) if first == disk_server::ARGUMENT => disk_server::run(),
        Some(first) if first == PRINT_OPENAPI => {
            print!("{}", *api::OPENAPI);
            return ExitCode::SUCCESS;
        }
        Some(first) if first == PAGE_SERVER_ARGUMENT => run_page_server(),
        _ => {}
    }
    // SAFETY: no other thread has been started.
    unsafe { service_manager::take_socket() };
    manuals::write_if_asked::<Cli>();
    let Cli { config } =
        config_file::parse_options(std::env::args_os()).unwrap_or_else(|e| e.exit());
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_span_events(FmtSpan::CLOSE)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    raise_open_file_limit();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("tidepool-host: error: starting threads: {e}");
            return ExitCode::FAILURE;
        }
    };
    let ended = runtime.block_on(run(config));
    runtime.shutdown_timeout(BLOCKING_WAIT);
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("tidepool-host: error: {e}");
            ExitCode::from(e.kind.exit_code())
        }
    }
}

/// The move takes time from a restore, so only a pod's servers make it. Without them a sandbox
/// falls back to its checkpoint; without the guard, which always moves, it could run twice.
fn leave_cgroup_if_helper(first_argument: Option<&str>) {
    let servers = [
        image_hook::ARGUMENT,
        disk_server::ARGUMENT,
        PAGE_SERVER_ARGUMENT,
    ];
    if first_argument.is_some_and(|first| servers.contains(&first)) && is_in_pod() {
        // The guard reports the cause of a failure.
        let _ = join_helper_cgroup();
    }
}

/// The connections of one sandbox to its model proxy could use up a shell's limit of 1024.
fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(error = %e, "cannot raise the limit of open files");
    }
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
        tokio::spawn(api::serve_tls(listener, daemon.clone()));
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
async fn serve_e2b(host: &Host) -> Result<()> {
    let config = &host.config;
    let Some(addr) = config.e2b else {
        return Ok(());
    };
    let routes = api::e2b::start_router(host, addr);
    let Some((chain, key)) = config.e2b_tls_cert.clone().zip(config.e2b_tls_key.clone()) else {
        return api::serve_tcp(Some(addr), routes).await;
    };
    let served = tidepool_e2b::serve_https(addr, routes, tidepool_e2b::TlsFiles { chain, key });
    served.await.map_err(HostError::invalid)
}
