//! `tidepool service`: the programs in the containers of a group.

use clap::{Args, Subcommand};
use tidepool_host_client::calls;
use tidepool_proto::api::groups::{ServiceInfo, ServiceStatus};

use crate::args::{SandboxArg, parse_not_empty};
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, table};

pub(crate) const AFTER_HELP: &str = "\
A group is a sandbox with a container for each service; `tidepool sandbox create --compose` makes
one. A stop and a start are turns. A stopped service keeps its files, and commands can enter it.

Examples:
  tidepool service list shop
  tidepool service stop shop db
  tidepool exec shop --service db -- ls /var/lib/postgresql
  tidepool logs shop --service db";

/// Init writes this into the output of a failed program that it starts again.
const RESTART_NOTE: &str = "tidepool: restarting the program";
/// A warning shows so many lines of a program's output.
const SHOWN_LINES: usize = 5;

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// List the services of a running group, and whether their programs run
    List(SandboxArg),
    /// End all processes of one service; the other services go on
    Stop(ServiceArgs),
    /// Start the program of a service again
    Start(ServiceArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Name of the service
    #[arg(value_parser = parse_not_empty)]
    service: String,
}

pub(crate) async fn run(command: ServiceCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let call = match command {
        ServiceCommand::List(sandbox) => {
            let services = client.ask(&calls::list_services(&sandbox.name)).await?;
            let row = |own: &ServiceStatus| vec![human::escape(&own.name), describe_state(own)];
            return ui.print_result(&services, || {
                let columns = [flexible("SERVICE"), left("STATE")];
                table(&columns, services.iter().map(row).collect())
            });
        }
        ServiceCommand::Stop(args) => calls::stop_service(&args.sandbox.name, &args.service),
        ServiceCommand::Start(args) => calls::start_service(&args.sandbox.name, &args.service),
    };
    let status = client.ask(&call).await?;
    ui.print_result(&status, || {
        human::escape(&format!("{}: {}", status.name, describe_state(&status)))
    })
}

/// A creation does not wait for a service that has no health check, so it may have failed unseen.
pub(super) async fn warn_about_failed_services(sandbox: &str, client: &Client, ui: Ui) {
    // The sandbox exists, also if this request fails.
    let services = client.ask(&calls::list_services(sandbox)).await;
    for status in services.unwrap_or_default() {
        let fate = match status.exit.map(|exit| exit.shell_code()) {
            Some(code @ 1..) => format!("has ended with code {code}"),
            None if status.output.contains(RESTART_NOTE) => "has failed and restarts".into(),
            _ => continue,
        };
        let mut text = format!("service {} {fate}", human::escape(&status.name));
        let lines = Vec::from_iter(status.output.trim().lines());
        if !lines.is_empty() {
            let last = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n");
            text += &format!("; its last output: {last:?}");
        }
        ui.warn(&text);
    }
}

fn describe_state(status: &ServiceStatus) -> String {
    match status.exit {
        _ if status.is_running => "running".into(),
        Some(_) => format!("ended ({})", human::exit(status.exit)),
        None => "not started".into(),
    }
}

/// Describes the services of a group, one on each line.
pub(super) fn describe_all(services: &[ServiceInfo]) -> String {
    let lines = services.iter().map(|service| {
        let mut line = format!("{}: image {}", service.name, service.image);
        if let Some(address) = &service.address {
            line += &format!(", {address} on {}", service.networks.join(", "));
        }
        if service.is_default {
            line += " (default)";
        }
        human::escape(&line)
    });
    Vec::from_iter(lines).join("\n")
}
