//! The backups of this host's domain. The API and the schedule call [`Backups`], which gives
//! `store/backup` the host's options, key and clients.

mod disk;
mod health;
pub(crate) mod schedule;
mod starts;

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_outbound::Outbound;
use tidepool_proto::SandboxId;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::backup::*;
use tidepool_proto::api::health::Condition;
use tidepool_store_backup::key_file::NamedKey;
use tidepool_store_backup::{
    self as backup, Bucket, Destination, KeepRule, Location, Lock, Progress, Repository, S3Options,
    Source,
};
use tidepool_store_client::Client;

use self::disk::BackupDisk;
use self::health::Health;
use crate::clock::now_ms;
use crate::config::{BackupOptions, BucketAddressing};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::listing::list_everywhere;
use crate::progress::Reporter;
use crate::teams::restored_rows::RestoredRows;
use crate::volumes::Volumes;

pub(crate) struct Backups {
    host: Arc<Host>,
    operator: Option<Client>,
    outbound: Outbound,
    /// Held with the lock of a location, which does not tell two tasks of one host apart.
    changing: tokio::sync::Mutex<()>,
    health: Mutex<Health>,
}

/// The right of one task to change the backups at a location.
struct WriteAccess<'a> {
    lock: Lock,
    _changing: tokio::sync::MutexGuard<'a, ()>,
}

impl WriteAccess<'_> {
    async fn release(self) {
        self.lock.release().await;
    }
}

impl Backups {
    pub(crate) fn new(host: Arc<Host>, operator: Option<Client>, outbound: Outbound) -> Self {
        Self {
            host,
            operator,
            outbound,
            changing: Default::default(),
            health: Default::default(),
        }
    }

    fn options(&self) -> &BackupOptions {
        &self.host.config.backups
    }

    /// Lists the troubles of the backups at `backup-to`, for the status.
    pub(crate) fn list_conditions(&self) -> Vec<Condition> {
        let interval = self.options().backup_every;
        self.health.lock().list_conditions(now_ms(), interval)
    }

    fn choose_location(&self, named: Option<&str>) -> Result<Location> {
        match named {
            Some(text) => Ok(text.parse()?),
            None => self.options().backup_to.clone().ok_or_else(|| {
                HostError::invalid(
                    "this host has no location for backups; name one with --location, or set \
                     `backup-to` in its configuration file",
                )
            }),
        }
    }

    fn is_own_location(&self, location: &Location) -> bool {
        self.options().backup_to.as_ref() == Some(location)
    }

    async fn open_location(&self, location: &Location, create: bool) -> Result<Repository> {
        let (options, store) = (self.options(), &self.host.store);
        let s3 = S3Options {
            endpoint: options.backup_endpoint.clone(),
            virtual_host: options.backup_addressing == BucketAddressing::Virtual,
            outbound: self.outbound.clone(),
            region: options.backup_region.clone(),
            credentials: options.backup_credentials.clone(),
        };
        let location = location.clone();
        // It reads files, and the directory may be on a network's disk.
        let bucket = tasks::spawn_blocking(move || Bucket::open(&location, &s3, create));
        let key = NamedKey {
            domain: store.domain.clone(),
            key: store.key.clone(),
        };
        Ok(Repository::open(bucket.await??, key).await?)
    }

    /// Opens a location for a new backup, unless its disk is not mounted.
    async fn open_for_backup(&self, location: &Location) -> Result<Repository> {
        let mounted = self.run_on_disk(location, BackupDisk::check_mounted).await;
        if self.is_own_location(location) {
            let refusal = mounted.as_ref().err().map(|e| e.message.clone());
            self.health.lock().note_missing_disk(refusal);
        }
        mounted?;
        let repository = self.open_location(location, true).await?;
        if repository.has_label() {
            self.remember_disk(location).await;
        }
        Ok(repository)
    }

    /// A host whose own disk is full must still make backups.
    async fn remember_disk(&self, location: &Location) {
        if let Err(e) = self.run_on_disk(location, BackupDisk::remember).await {
            tracing::warn!(%location, error = %e, "cannot note the disk of the backups");
        }
    }

    /// Does nothing for a location in S3.
    async fn run_on_disk(
        &self,
        location: &Location,
        work: fn(&BackupDisk) -> Result<()>,
    ) -> Result<()> {
        let Location::Directory(directory) = location else {
            return Ok(());
        };
        let disk = BackupDisk::new(self.host.state.root(), directory);
        tasks::spawn_blocking(move || work(&disk)).await?
    }

    /// Opens an existing location: the named one, or that of the options.
    pub(crate) async fn open(&self, named: Option<&str>) -> Result<Repository> {
        let location = self.choose_location(named)?;
        self.open_location(&location, false).await
    }

    /// A cluster that is founded anew keeps the store's id, and gets a new authority. It must count
    /// as another one: the earlier backups have the sandboxes that it has lost.
    async fn read_cluster_id(&self) -> Result<String> {
        let store = &self.host.store.client;
        let authority: String = store.authority().split_whitespace().collect();
        let both = format!("{} {authority}", store.topology().await?.cluster);
        Ok(blake3::hash(both.as_bytes()).to_hex()[..32].to_owned())
    }

    async fn lock(&self, repository: &Repository) -> Result<WriteAccess<'_>> {
        let changing = self.changing.lock().await;
        let owner = match &self.host.membership {
            Some(membership) => membership.id().to_string(),
            // A host that is alone has no id.
            None => {
                let (name, state) = (self.host.config.choose_host_name(), self.host.state.root());
                let place = format!(
                    "{} {name} {}",
                    self.read_cluster_id().await?,
                    state.display()
                );
                blake3::hash(place.as_bytes()).to_hex()[..32].to_owned()
            }
        };
        Ok(WriteAccess {
            lock: repository.lock(&owner).await?,
            _changing: changing,
        })
    }

    /// Makes a backup on request.
    pub(crate) async fn create(
        &self,
        named: Option<&str>,
        report: Reporter,
    ) -> Result<CreatedBackup> {
        let repository = self.open_for_backup(&self.choose_location(named)?).await?;
        let access = self.lock(&repository).await?;
        let created = self.create_locked(&repository, &access.lock, report).await;
        access.release().await;
        created
    }

    /// Makes a backup. At `backup-to`, it then deletes the expired ones.
    async fn create_locked(
        &self,
        repository: &Repository,
        lock: &Lock,
        report: Reporter,
    ) -> Result<CreatedBackup> {
        let source = Source {
            store: self.host.store.client.clone(),
            cluster: self.read_cluster_id().await?,
            states: self.list_states().await?,
            now_ms: now_ms(),
            bytes_per_s: self.options().backup_pace,
            progress: forward_progress(report),
        };
        let mut created = CreatedBackup {
            backup: backup::create_backup(repository, lock, source).await?,
            sent_bytes: repository.bucket.sent_bytes(),
            pruned: None,
            prune_error: None,
        };
        let (number, sent_bytes) = (created.backup.number, created.sent_bytes);
        tracing::info!(number, sent_bytes, "made a backup");
        self.remember_disk(repository.bucket.location()).await;
        if self.is_own_location(repository.bucket.location()) {
            match self.apply_rule(repository, Some(lock)).await {
                Ok(pruned) => created.pruned = Some(pruned),
                Err(e) => created.prune_error = Some(e.message),
            }
            self.health.lock().note_created(&created);
        }
        Ok(created)
    }

    /// Returns the state in which a restore should leave each sandbox.
    async fn list_states(&self) -> Result<HashMap<SandboxId, SandboxState>> {
        let mut states = HashMap::new();
        for sandbox in list_everywhere(&self.host, None).await? {
            // In a cluster, a sandbox also looks dead while its host does not respond.
            let is_wanted =
                sandbox.state == SandboxState::Dead && self.host.membership.is_some() && {
                    let found = self.host.store.client.assignment(sandbox.id).await?;
                    found.assignment.is_some_and(|assignment| assignment.wanted)
                };
            let state = match sandbox.state {
                SandboxState::Dead if !is_wanted => SandboxState::Dead,
                SandboxState::Paused => SandboxState::Paused,
                _ => SandboxState::Running,
            };
            states.insert(sandbox.id, state);
        }
        Ok(states)
    }

    async fn apply_rule(&self, at: &Repository, lock: Option<&Lock>) -> Result<PrunedBackups> {
        let options = self.options();
        let rule = KeepRule {
            last: options.backup_keep_last,
            daily: options.backup_keep_daily,
            weekly: options.backup_keep_weekly,
        };
        let cluster = self.read_cluster_id().await?;
        Ok(backup::prune_backups(at, lock, &cluster, rule).await?)
    }

    pub(crate) async fn prune(&self, request: &PruneBackups) -> Result<PrunedBackups> {
        let repository = self.open(request.location.as_deref()).await?;
        if request.dry_run {
            return self.apply_rule(&repository, None).await;
        }
        let access = self.lock(&repository).await?;
        let pruned = self.apply_rule(&repository, Some(&access.lock)).await;
        access.release().await;
        pruned
    }

    pub(crate) async fn remove(&self, request: &RemoveBackup) -> Result<PrunedBackups> {
        let repository = self.open(request.location.as_deref()).await?;
        let access = self.lock(&repository).await?;
        let removed = backup::remove_backup(&repository, &access.lock, request.backup).await;
        access.release().await;
        Ok(removed?)
    }

    pub(crate) async fn verify(
        &self,
        which: &BackupChoice,
        report: Reporter,
    ) -> Result<VerifiedBackup> {
        let repository = self.open(which.location.as_deref()).await?;
        Ok(backup::verify_backup(&repository, which.backup, forward_progress(report)).await?)
    }

    /// Restores sandboxes into the store, and starts those that ran at the time of the backup.
    pub(crate) async fn restore(
        &self,
        request: &RestoreBackup,
        report: Reporter,
    ) -> Result<RestoredBackup> {
        let repository = self.open(request.location.as_deref()).await?;
        let events_end = self.host.events.read_end().await?;
        let rows = Arc::new(RestoredRows::new(self.host.store.clone(), events_end));
        let adapter = rows.clone();
        let destination = Destination {
            adapt_row: Arc::new(move |row| {
                let adapted = adapter.adapt_row(row);
                adapted.map_err(|e| backup::BackupError::new(e.kind, e.message))
            }),
            store: self.host.store.client.clone(),
            operator: self.operator.clone(),
            progress: forward_progress(report.clone()),
        };
        Volumes(&self.host.store).release_abandoned().await?;
        let mut restored = backup::restore_backup(&repository, request, &destination).await?;
        let warning = rows.warn_about_tokens(&self.host.teams.tokens).await;
        restored.warnings.extend(warning);
        if request.no_start {
            for sandbox in &mut restored.sandboxes {
                sandbox.state = SandboxState::Dead;
            }
        }
        report.progress("starting sandboxes", 0, None);
        let failed = starts::start_sandboxes(&self.host, &mut restored.sandboxes).await?;
        restored.failed.extend(failed);
        Ok(restored)
    }
}

fn forward_progress(report: Reporter) -> Progress {
    Arc::new(move |stage, done| report.progress(stage, done, None))
}
