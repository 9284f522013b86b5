//! `tidepool sandbox renew`, and the description of a time to live.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::{Lifetime, OnExpiry, RenewSandbox};
use tidepool_startup::seconds::parse_seconds;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// New time to live, such as 2h; 0s removes the time to live [default: unchanged]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    ttl: Option<u32>,
    /// What happens at the end: `sleep`, or `remove`, which deletes the sandbox with its
    /// checkpoints [default: unchanged, else sleep]
    #[arg(long, value_name = "ACTION")]
    on_expiry: Option<OnExpiry>,
}

pub(super) async fn renew_sandbox(args: RenewArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = RenewSandbox {
        ttl_s: args.ttl,
        on_expiry: args.on_expiry,
    };
    let call = calls::renew_sandbox(&args.sandbox.name, &request);
    let renewal = client.ask(&call).await?;
    ui.print_result(&renewal, || {
        let name = human::escape(&renewal.sandbox);
        match &renewal.lifetime {
            Some(lifetime) => format!("{name} has a time to live of {}", describe(lifetime)),
            None => format!("{name} has no time to live"),
        }
    })
}

pub(super) fn describe(lifetime: &Lifetime) -> String {
    let action = match lifetime.on_expiry {
        OnExpiry::Sleep => "sleeps",
        OnExpiry::Remove => "is removed",
    };
    format!(
        "{}; without a renewal it {action} after {}",
        human::duration(lifetime.ttl_s.into()),
        human::time(lifetime.end_ms())
    )
}
