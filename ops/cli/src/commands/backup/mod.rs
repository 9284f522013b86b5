//! `tidepool backup`: copies of all sandboxes outside the cluster. A host's daemon does the work.

mod key;
mod text;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::backup::*;

use self::key::KeyArgs;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::Ui;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up all sandboxes and images of the host's domain; only new data is sent
    Create(Place),
    /// List the backups
    List(Place),
    /// List the sandboxes and images of a backup
    Show(Choice),
    /// Read a whole backup, and name the sandboxes that cannot be restored from the backup
    Verify(Choice),
    /// Restore the sandboxes that the cluster lacks, and start the sandboxes that were running
    Restore {
        /// Sandboxes to restore, with their images [default: all sandboxes and images]
        #[arg(value_name = "SANDBOX")]
        sandboxes: Vec<String>,
        /// Leave the sandboxes stopped
        #[arg(long)]
        no_start: bool,
        #[command(flatten)]
        choice: Choice,
    },
    /// Delete this cluster's old backups, as the host's `backup-keep-` options decide
    Prune {
        /// List the old backups without deleting them
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        place: Place,
    },
    /// Delete one backup
    Rm {
        /// Number of the backup
        number: u64,
        #[command(flatten)]
        place: Place,
    },
    /// Write this host's domain key to a new file, protected by a passphrase. Every restore of a
    /// backup needs this key
    ExportKey(KeyArgs),
    /// Import an exported key on this host. The daemon uses the key after its next restart
    ImportKey(KeyArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Place {
    /// Directory on the host, or s3://BUCKET/PREFIX [default: the host's `backup-to`]
    #[arg(long, value_name = "LOCATION")]
    location: Option<String>,
    /// Directory with an operator's certificate, which you need with --hosts
    #[arg(long, env = "TIDEPOOL_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Choice {
    /// Number of the backup [default: the newest]
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    #[command(flatten)]
    place: Place,
}

impl Place {
    /// Returns the client to ask, and the location as the daemon needs it.
    fn resolve(self, client: &Client) -> Result<(Client, Option<String>), Failure> {
        let store = StoreArgs {
            store: Vec::new(),
            identity: self.identity,
        };
        let identity = store.find_identity();
        let client = identity.map_or_else(|| client.clone(), |dir| client.with_identity(dir));
        let location = match self.location {
            // The daemon has another working directory.
            Some(path) if !path.contains(':') => {
                let absolute = std::path::absolute(&path).ok();
                let absolute = absolute.and_then(|p| p.into_os_string().into_string().ok());
                Some(absolute.ok_or_else(|| Failure::usage(format!("invalid location {path:?}")))?)
            }
            other => other,
        };
        Ok((client, location))
    }
}

impl Choice {
    fn resolve(self, client: &Client) -> Result<(Client, BackupChoice), Failure> {
        let ((client, location), backup) = (self.place.resolve(client)?, self.backup);
        Ok((client, BackupChoice { location, backup }))
    }
}

pub(crate) async fn run(command: BackupCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        BackupCommand::Create(place) => create_backup(place, client, ui).await,
        BackupCommand::List(place) => {
            let (client, location) = place.resolve(client)?;
            let call = calls::list_backups(&BackupLocation { location });
            let list = client.ask(&call).await?;
            for number in &list.unreadable {
                ui.warn(&format!("backup {number} is damaged and cannot be read"));
            }
            ui.print_result(&list, || text::describe_list(&list))
        }
        BackupCommand::Show(choice) => {
            let (client, choice) = choice.resolve(client)?;
            let contents = client.ask(&calls::show_backup(&choice)).await?;
            warn_about("the backup lacks ", &contents.backup.missing, ui);
            ui.print_result(&contents, || text::describe_contents(&contents))
        }
        BackupCommand::Verify(choice) => verify_backup(choice, client, ui).await,
        BackupCommand::Restore {
            sandboxes,
            no_start,
            choice,
        } => {
            let (client, BackupChoice { location, backup }) = choice.resolve(client)?;
            let request = RestoreBackup {
                location,
                backup,
                sandboxes,
                no_start,
            };
            restore_backup(&request, &client, ui).await
        }
        BackupCommand::Prune { dry_run, place } => {
            let (client, location) = place.resolve(client)?;
            let call = calls::prune_backups(&PruneBackups { location, dry_run });
            let pruned = client.ask(&call).await?;
            ui.print_result(&pruned, || text::describe_pruned(&pruned))
        }
        BackupCommand::Rm { number, place } => {
            let ((client, location), backup) = (place.resolve(client)?, number);
            let call = calls::remove_backup(&RemoveBackup { location, backup });
            let pruned = client.ask(&call).await?;
            ui.print_result(&pruned, || text::describe_pruned(&pruned))
        }
        BackupCommand::ExportKey(args) => key::export_key(&args, ui).await,
        BackupCommand::ImportKey(args) => key::import_key(&args, ui).await,
    }
}

fn warn_about(prefix: &str, problems: &[BackupProblem], ui: Ui) {
    for BackupProblem { subject, reason } in problems {
        ui.warn(&human::escape(&format!("{prefix}{subject}: {reason}")));
    }
}

async fn create_backup(place: Place, client: &Client, ui: Ui) -> Result<(), Failure> {
    let (client, location) = place.resolve(client)?;
    let call = calls::create_backup(&BackupLocation { location });
    let created = client.ask(&call).await?;
    ui.print_result(&created, || text::describe_created(&created))?;
    warn_about("the backup lacks ", &created.backup.missing, ui);
    let text = match &created.prune_error {
        _ if !created.backup.missing.is_empty() => "the backup is incomplete".to_owned(),
        Some(why) => format!("older backups were not deleted: {}", human::escape(why)),
        None => return Ok(()),
    };
    Err(Failure::partial(text).already_reported())
}

async fn verify_backup(choice: Choice, client: &Client, ui: Ui) -> Result<(), Failure> {
    let (client, choice) = choice.resolve(client)?;
    let verified = client.ask(&calls::verify_backup(&choice)).await?;
    ui.print_result(&verified, || text::describe_verified(&verified))?;
    warn_about("the backup lacks ", &verified.backup.missing, ui);
    warn_about("the backup cannot restore ", &verified.damaged, ui);
    if !verified.damaged.is_empty() || !verified.damaged_packs.is_empty() {
        let failure = Failure::new(ErrorKind::Corruption, "the backup is damaged");
        let hint =
            "`tidepool backup create` makes a new backup that needs none of the damaged data";
        return Err(failure.hint(hint).already_reported());
    }
    if !verified.backup.missing.is_empty() {
        return Err(Failure::partial("the backup is incomplete").already_reported());
    }
    Ok(())
}

async fn restore_backup(request: &RestoreBackup, client: &Client, ui: Ui) -> Result<(), Failure> {
    let restored = client.ask(&calls::restore_backup(request)).await?;
    // A backup has a sleeping sandbox as `dead`. Only the cluster knows that it sleeps again.
    let all = client
        .ask(&calls::list_sandboxes())
        .await
        .unwrap_or_default();
    let asleep = Vec::from_iter(all.iter().filter_map(|s| s.asleep_since_ms.map(|_| s.id)));
    ui.print_result(&restored, || text::describe_restored(&restored, &asleep))?;
    warn_about("", &restored.warnings, ui);
    warn_about("", &restored.failed, ui);
    if !restored.failed.is_empty() {
        return Err(Failure::partial("the restore is incomplete").already_reported());
    }
    match restored.existing.first() {
        // A user who names a sandbox expects its state of the backup.
        Some(name) if !request.sandboxes.is_empty() => {
            let name = human::escape(name);
            let failure = Failure::new(
                ErrorKind::Conflict,
                format!("{name} exists and is unchanged"),
            );
            let hint = format!("to replace it, first run: tidepool sandbox rm --forget {name}");
            Err(failure.hint(hint).already_reported())
        }
        _ => Ok(()),
    }
}
