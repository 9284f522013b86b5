//! The groups of the daemon's options that belong to one subject each, with their parsers.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tidepool_egress::{check_model_servers, list_named_servers};
use tidepool_image_registry::{Mirror, RegistrySettings};
use tidepool_outbound::Outbound;
use tidepool_proto::addresses::Reach;
use tidepool_proto::size::parse_size;
use tidepool_scheduler_core::turn::Durability;
use tidepool_startup::seconds::{parse_shown_time, parse_time};
use tidepool_store_backup::{CredentialSource, Location};

/// How sandboxes share the host. Without an option, each limit is a part of what the machine has.
#[derive(Debug, Clone, Default, Args)]
pub struct LimitOptions {
    /// Memory limit of sandboxes that are created without --memory [default: a quarter of the
    /// memory; 1GiB for a microVM]
    #[arg(long, value_name = "SIZE", value_parser = parse_limit)]
    pub sandbox_memory: Option<u64>,

    /// Memory of all sandboxes together. Above this limit, some sandboxes move to other hosts or
    /// wait [default: 7/8 of the memory, less --dump-memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_limit)]
    pub total_memory: Option<u64>,

    /// Maximum number of processes and threads in sandboxes that are created without --pids
    /// [default: 4096]
    #[arg(long, value_name = "N")]
    pub sandbox_pids: Option<u32>,

    /// Disk limit of sandboxes that are created without --disk [default: 20 GiB, or a quarter of
    /// the disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_limit)]
    pub sandbox_disk: Option<u64>,

    /// Space on the state directory's disk that sandboxes must leave free for the store [default: 5
    /// % of the disk, from 1 to 16 GiB, but at most a quarter of the disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub keep_disk: Option<u64>,

    /// Percentage of the state directory's disk that sandboxes leave to other software, in addition
    /// to --keep-disk [default: 15 in a pod, where the kubelet demands that much, else 0]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(..=90))]
    pub leave_disk: Option<u64>,

    /// Memory that holds the dumps of processes until they are sent to the store [default: 5/16 of
    /// the memory, but at most 40GiB, or 2.5 times a larger --sandbox-memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub dump_memory: Option<u64>,

    /// Disk space for a cache of chunks that several sandboxes need; 0 turns the cache off
    /// [default: 5 % of the disk with --store, else 0]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub chunk_cache: Option<u64>,
}

/// The files of images that a host fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImageFetch {
    /// Fetch the files that programs open first, and all other files in the background
    All,
    /// Fetch only the files that programs open
    Used,
}

/// Where the host pulls images.
#[derive(Debug, Clone, Args)]
pub struct RegistryOptions {
    /// The only registries that this host may contact, or `none`. Mirrors are always allowed
    /// [default: all]
    #[arg(
        long,
        env = "TIDEPOOL_REGISTRIES",
        value_name = "HOST[:PORT]",
        value_delimiter = ','
    )]
    pub registries: Vec<String>,

    /// Mirror to ask before a registry. Without REGISTRY=, the mirror serves Docker Hub. May be
    /// repeated
    #[arg(long, value_name = "[REGISTRY=]URL")]
    pub registry_mirror: Vec<Mirror>,

    /// Registry that may use plain HTTP, which registries on loopback always may. May be repeated
    #[arg(long, value_name = "HOST[:PORT]")]
    pub registry_insecure: Vec<String>,

    /// PEM file with an additional root certificate for registries. May be repeated
    #[arg(long, value_name = "FILE")]
    pub registry_ca: Vec<PathBuf>,

    /// Directory with Docker's config.json. All users of this host pull with the accounts in that
    /// file [default: none]
    #[arg(long, env = "DOCKER_CONFIG", value_name = "DIR")]
    pub docker_config: Option<PathBuf>,
}

impl RegistryOptions {
    pub fn to_settings(&self, outbound: &Outbound) -> RegistrySettings {
        RegistrySettings {
            outbound: outbound.clone(),
            allowed: self.registries.clone(),
            mirrors: self.registry_mirror.clone(),
            insecure: self.registry_insecure.clone(),
            root_certificates: self.registry_ca.clone(),
            logins: self.docker_config.as_ref().map(|d| d.join("config.json")),
            reach: Some(Reach::Host),
        }
    }
}

/// When agents inside sandboxes get the answers of their models.
#[derive(Debug, Clone, Args)]
pub struct AnswerOptions {
    /// When an agent inside a sandbox gets its model's response. This is not `sandbox create
    /// --durability`, which concerns the results of commands
    #[arg(long, value_enum, default_value_t)]
    pub durability: DurabilityOption,

    /// What an agent inside a sandbox does if its checkpoint fails or is slow
    #[arg(long, value_enum, default_value_t)]
    pub slow_checkpoint: SlowCheckpoint,

    /// How long a model's response waits for its checkpoint before the checkpoint counts as slow
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_shown_time)]
    pub checkpoint_limit: humantime::Duration,
}

/// Where and when the host makes backups.
#[derive(Debug, Clone, Args)]
pub struct BackupOptions {
    /// Directory or s3://BUCKET/PREFIX for the backups of this host's domain
    #[arg(long, value_name = "LOCATION")]
    pub backup_to: Option<Location>,

    /// Time between two backups. Hosts with the same --backup-to share the work, so each backup is
    /// made only once [default: only on request]
    #[arg(long, value_name = "TIME", requires = "backup_to", value_parser = parse_backup_interval)]
    pub backup_every: Option<Duration>,

    /// Number of newest backups to keep
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub backup_keep_last: u32,

    /// Number of days whose last backup is kept
    #[arg(long, value_name = "N", default_value_t = 7)]
    pub backup_keep_daily: u32,

    /// Number of weeks whose last backup is kept
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub backup_keep_weekly: u32,

    /// Maximum number of bytes that a backup sends in a second [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse_backup_pace)]
    pub backup_pace: Option<u64>,

    /// Source of the credentials for S3: `file:/PATH`; `env` for a key, or a role of ECS or EKS, in
    /// the daemon's environment variables; or `instance-role` for the metadata service of EC2
    /// [default: none, and S3 is refused]
    #[arg(long, value_name = "SOURCE")]
    pub backup_credentials: Option<CredentialSource>,

    /// URL of the S3 server [default: Amazon S3]
    #[arg(long, value_name = "URL")]
    pub backup_endpoint: Option<String>,

    /// Where a request to S3 names the bucket
    #[arg(long, value_name = "STYLE", value_enum, default_value_t)]
    pub backup_addressing: BucketAddressing,

    /// Region of the bucket [default: the region of the ECS or EKS role, else us-east-1]
    #[arg(long, value_name = "NAME")]
    pub backup_region: Option<String>,
}

/// The place of the bucket in a URL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum BucketAddressing {
    /// At the start of the path.
    #[default]
    Path,
    /// Before the server's host name.
    Virtual,
}

fn parse_limit(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text)?;
    if bytes < 1 << 20 {
        return Err(format!(
            "no sandbox fits into {bytes} bytes; write a size with its unit, such as 48GiB"
        ));
    }
    Ok(bytes)
}

fn parse_backup_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_time(text)?;
    if !(1..=366 * 24 * 3600).contains(&interval.as_secs()) {
        return Err("choose a time from 1s to 366d".into());
    }
    Ok(interval)
}

fn parse_backup_pace(text: &str) -> Result<u64, String> {
    let pace = parse_size(text)?;
    if pace < 64 << 10 {
        return Err("choose at least 64KiB".into());
    }
    Ok(pace)
}

/// Where the host sends events.
#[derive(Debug, Clone, Args)]
pub struct WebhookOptions {
    /// URL that gets each event of this host's domain in a signed POST. If several hosts have the
    /// same URL, only one of the hosts sends each event. May be repeated
    #[arg(long, value_name = "URL", requires = "webhook_secret")]
    pub webhook: Vec<String>,

    /// File with the secrets that sign webhooks, one secret in each line. A secret is whsec_
    /// followed by 24 to 64 bytes in base64. To limit a secret to one URL, add a space and that URL
    #[arg(long, value_name = "FILE")]
    pub webhook_secret: Option<PathBuf>,

    /// Kind or group of the events that webhooks get, such as host.lost or failover. May be
    /// repeated [default: all]
    #[arg(long, value_name = "KIND")]
    pub webhook_kind: Vec<String>,
}

/// How the model proxy reaches model services.
#[derive(Debug, Clone, Args)]
pub struct ModelOptions {
    /// URL of a model service for all sandboxes, such as openai=http://gpu:8000. May be repeated
    #[arg(long, value_name = "SERVICE=URL")]
    pub model_url: Vec<String>,

    /// Model server of each new sandbox that has a network, unless the sandbox or its team names
    /// model servers. Each step that a sandbox sends there ends a turn. May be repeated
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_model_server)]
    pub model_at: Vec<String>,

    /// API key of a model service: SERVICE=file:PATH or SERVICE=env:VARIABLE. Sandboxes get a
    /// placeholder, which the proxy replaces. May be repeated
    #[arg(long, value_name = "SERVICE=SOURCE")]
    pub model_key: Vec<String>,

    /// PEM file with additional root certificates for model services. May be repeated
    #[arg(long, value_name = "FILE")]
    pub model_ca: Vec<PathBuf>,

    /// How long an agent's unused connection to the model proxy stays open
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_idle_limit)]
    pub model_idle_limit: humantime::Duration,
}

fn parse_model_server(text: &str) -> Result<String, String> {
    let texts = [text.to_owned()];
    check_model_servers(list_named_servers(&texts)).map(|()| text.to_owned())
}

fn parse_idle_limit(text: &str) -> Result<humantime::Duration, String> {
    let limit = parse_time(text)?;
    if !(1..=24 * 3600).contains(&limit.as_secs()) {
        return Err("choose a time from 1s to 24h".into());
    }
    Ok(limit.into())
}

/// The choice of a [`Durability`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum DurabilityOption {
    /// After the turn's checkpoint and the response are committed.
    #[default]
    Committed,
    /// After the checkpoint is taken, but before its commit. If the host dies then, the turn is
    /// lost.
    Captured,
}

/// The choice between an agent's progress and its safety.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum SlowCheckpoint {
    /// The agent continues without the checkpoint. The log, the metrics and `tidepool sandbox show`
    /// report that.
    #[default]
    Degrade,
    /// The agent waits until a checkpoint succeeds.
    Block,
}

impl AnswerOptions {
    /// Returns how long an answer is held at most. None: for ever.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        (self.slow_checkpoint == SlowCheckpoint::Degrade).then_some(*self.checkpoint_limit)
    }
}

impl From<DurabilityOption> for Durability {
    fn from(option: DurabilityOption) -> Self {
        match option {
            DurabilityOption::Committed => Self::Committed,
            DurabilityOption::Captured => Self::Captured,
        }
    }
}
