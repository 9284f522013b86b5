//! The daemon's process: its helpers, options and logging.

use std::io::IsTerminal;
use std::process::ExitCode;

use rustix::process::{Resource, getrlimit, setrlimit};
use tidepool_host::api;
use tidepool_host::run::run_daemon;
use tidepool_host_base::config::{Config, LIST_KEYS};
use tidepool_host_base::container::apparmor;
use tidepool_host_base::disks::server as disk_server;
use tidepool_host_base::images::hook as image_hook;
use tidepool_host_base::membership::lease_guard;
use tidepool_host_base::state::pod::is_in_pod;
use tidepool_runtime::{PAGE_SERVER_ARGUMENT, join_helper_cgroup, run_page_server};
use tidepool_startup::{config_file, manuals, service_manager};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

/// With this argument, `ops/api-reference` gets the OpenAPI document without a running daemon.
const PRINT_OPENAPI: &str = "--print-openapi";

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
    let parsed = config_file::parse_options::<Cli>(std::env::args_os(), &LIST_KEYS);
    let parsed = parsed.unwrap_or_else(|e| e.exit());
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_span_events(FmtSpan::CLOSE)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    for warning in parsed.warnings {
        tracing::warn!("{warning}");
    }
    raise_open_file_limit();
    apparmor::leave_profiles();
    match run_daemon(parsed.options.config) {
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
