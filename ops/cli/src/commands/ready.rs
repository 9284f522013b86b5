//! `tidepool checkpoint ready`: sets or shows the number of ready instances of a checkpoint.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::KeepReady;
use tidepool_startup::seconds::parse_seconds;

use crate::args::{SandboxArg, parse_not_empty};
use crate::client::Client;
use crate::failure::Failure;
use crate::ui::Ui;

#[derive(Debug, Args)]
pub(crate) struct ReadyArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Checkpoint id, a unique prefix of it, or @N for turn N
    #[arg(value_parser = parse_not_empty)]
    checkpoint: String,
    /// Number of instances that wait for forks, from 0 to 32 [default: unchanged]
    #[arg(long, value_name = "N")]
    forks: Option<u32>,
    /// Let an instance wait for a rollback to the checkpoint
    #[arg(long)]
    rollback: bool,
    /// Time for which the instances wait, up to 1h [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    ttl: Option<u32>,
    /// Remove all ready instances of the checkpoint
    #[arg(long, conflicts_with_all = ["forks", "rollback", "ttl"])]
    release: bool,
}

pub(super) async fn keep_ready(args: ReadyArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = KeepReady {
        forks: args.forks.or(args.release.then_some(0)),
        rollback: (args.rollback || args.release).then_some(args.rollback),
        ttl_s: args.ttl,
    };
    let call = calls::keep_ready(&args.sandbox.name, &args.checkpoint, &request);
    let info = client.ask(&call).await?;
    ui.print_result(&info, || {
        let (id, forks, rollback) = (info.checkpoint.short(), info.forks, u8::from(info.rollback));
        format!("ready instances of checkpoint {id}: {forks} for forks, {rollback} for a rollback")
    })?;
    match info.shortfall {
        Some(why) => {
            Err(Failure::partial(format!("some instances are not ready: {why}")).already_reported())
        }
        None => Ok(()),
    }
}
