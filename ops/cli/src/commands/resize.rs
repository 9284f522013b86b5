//! `tidepool sandbox resize`: gives a sandbox new limits.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::ResizeSandbox;

use crate::args::{SandboxArg, parse_cpus};
use crate::client::Client;
use crate::commands::sandbox_text::describe_limits;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

pub(super) const AFTER_HELP: &str = "\
Memory, processes and disk can only be raised. The new limits last over restores, and forks inherit
them. The sandbox moves if its new memory does not fit its host, and fits another. A move and a
larger disk close the sandbox's connections. The services of a group share each new limit in
proportion to their present limits. MicroVMs cannot be resized.

Examples:
  tidepool sandbox resize web --memory 4G
  tidepool sandbox resize web --cpus 2 --pids 8192 --disk 50G";

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct ResizeArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// New memory limit, such as 512M or 2GiB
    #[arg(short, long, group = "limits", value_name = "SIZE", value_parser = human::parse_size)]
    memory: Option<u64>,
    /// New limit of CPU time, as a number of CPUs such as 2 or 0.5
    #[arg(long, group = "limits", value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u32>,
    /// New maximum number of processes and threads
    #[arg(long, group = "limits", value_name = "N")]
    pids: Option<u32>,
    /// New size limit of new and changed files
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = human::parse_size)]
    disk: Option<u64>,
}

pub(super) async fn resize_sandbox(
    args: ResizeArgs,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let request = ResizeSandbox {
        memory_bytes: args.memory,
        pids: args.pids,
        disk_bytes: args.disk,
        cpu_millis: args.cpus,
    };
    let call = calls::resize_sandbox(&args.sandbox.name, &request);
    let info = client.ask_keyed(&call).await?;
    ui.print_result(&info, || {
        let place = info.host.as_ref().map(|host| format!(" on {host}"));
        let (place, limits) = (place.unwrap_or_default(), describe_limits(info.limits));
        human::escape(&format!("{}{place} has {limits}", info.name))
    })
}
