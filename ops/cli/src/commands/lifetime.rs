//! `tidepool sandbox renew`, and the descriptions of a time to live.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::{Lifetime, OnExpiry, RenewSandbox, SandboxInfo, SandboxState};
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

/// Warns if the checkpoints of a stopped sandbox last only until the end of its time to live.
pub(super) fn warn_of_deletion(sandbox: &SandboxInfo, ui: Ui) {
    if let Some(lifetime) = sandbox.lifetime.filter(|l| l.on_expiry == OnExpiry::Remove) {
        let (name, end) = (human::escape(&sandbox.name), human::time(lifetime.end_ms()));
        ui.warn(&format!(
            "{name} is deleted with its checkpoints when its time to live ends, after {end}; to \
             keep it, run `tidepool sandbox renew {name} --ttl 0s`"
        ));
    }
}

/// Names no end for a sandbox that does not run and so has no sleep ahead.
pub(super) fn describe_in_state(lifetime: &Lifetime, state: SandboxState) -> String {
    if state == SandboxState::Dead && lifetime.on_expiry == OnExpiry::Sleep {
        let ttl = human::duration(lifetime.ttl_s.into());
        return format!("{ttl}; it ends in sleep, so it has no effect until the sandbox runs");
    }
    describe(lifetime)
}

fn describe(lifetime: &Lifetime) -> String {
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
