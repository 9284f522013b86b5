//! The daemon's options, which `main.rs` parses. The comments of their fields are the `--help`
//! text. `ops/packaging/host.toml` lists them too.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser, ValueEnum};
use tidepool_image_registry::{Mirror, RegistrySettings};
use tidepool_inspector::ProbeSet;
use tidepool_outbound::Outbound;
use tidepool_proto::api::Isolation;
use tidepool_proto::needs;
use tidepool_proto::size::parse_size;
use tidepool_proto::teams::is_team_name;
use tidepool_scheduler_core::turn::Durability;
use tidepool_startup::address::{Address, parse_listen_address};
use tidepool_startup::lifetime::parse_lifetime;
use tidepool_startup::seconds::parse_seconds;
use tidepool_store_backup::{CredentialSource, Location};
use tidepool_store_node::UpkeepOptions;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VmAccelerator {
    Kvm,
    Tcg,
}

/// The choice of a probe set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Probes {
    Auto,
    Ctime,
    Ext4,
    Trampoline,
    Syscalls,
    Walk,
}

impl Probes {
    /// Returns the named probe set, or none for the best one.
    pub fn set(self) -> Option<ProbeSet> {
        match self {
            Self::Auto => None,
            Self::Ctime => Some(ProbeSet::Ctime),
            Self::Ext4 => Some(ProbeSet::Ext4),
            Self::Trampoline => Some(ProbeSet::Trampoline),
            Self::Syscalls => Some(ProbeSet::Syscalls),
            Self::Walk => Some(ProbeSet::Walk),
        }
    }
}

/// How sandboxes share the host. Without an option, each limit is a part of what the machine has.
#[derive(Debug, Clone, Default, Args)]
pub struct LimitOptions {
    /// Memory limit of sandboxes that are created without one [default: a quarter of the memory;
    /// 1GiB for a microVM]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub sandbox_memory: Option<u64>,

    /// Memory of all sandboxes together [default: 7/8 of the memory, less --dump-memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub total_memory: Option<u64>,

    /// Most processes and threads of sandboxes that are created without a limit [default: 4096]
    #[arg(long, value_name = "N")]
    pub sandbox_pids: Option<u32>,

    /// Disk limit of sandboxes that are created without one [default: 20 GiB, or a quarter of the
    /// disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub sandbox_disk: Option<u64>,

    /// Space on the state directory's disk that sandboxes leave to the store [default: a twentieth]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub keep_disk: Option<u64>,

    /// Memory for process images, until they are sent [default: 5/16 of the memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub dump_memory: Option<u64>,

    /// Disk space for chunks from the store that other sandboxes may need too; 0 for none
    /// [default: a twentieth of the disk with --store, else none]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub chunk_cache: Option<u64>,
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

    /// Server to ask before a registry; without REGISTRY=, before the default one. May be repeated
    #[arg(long, value_name = "[REGISTRY=]URL")]
    pub registry_mirror: Vec<Mirror>,

    /// Registry that may speak plain HTTP, as those on loopback may. May be repeated
    #[arg(long, value_name = "HOST[:PORT]")]
    pub registry_insecure: Vec<String>,

    /// PEM file with a further root certificate for registries. May be repeated
    #[arg(long, value_name = "FILE")]
    pub registry_ca: Vec<PathBuf>,

    /// Directory with Docker's config.json. All users of this host pull with its accounts
    /// [default: none]
    #[arg(long, env = "DOCKER_CONFIG", value_name = "DIR")]
    pub docker_config: Option<PathBuf>,
}

impl RegistryOptions {
    pub(crate) fn to_settings(&self, outbound: &Outbound) -> RegistrySettings {
        RegistrySettings {
            outbound: outbound.clone(),
            allowed: self.registries.clone(),
            mirrors: self.registry_mirror.clone(),
            insecure: self.registry_insecure.clone(),
            root_certificates: self.registry_ca.clone(),
            logins: self.docker_config.as_ref().map(|d| d.join("config.json")),
            public_only: false,
        }
    }
}

/// When agents inside sandboxes get the answers of their models.
#[derive(Debug, Clone, Args)]
pub struct AnswerOptions {
    /// How safe a turn has to be before its agent may act on the next response
    #[arg(long, value_enum, default_value_t)]
    pub durability: DurabilityOption,

    /// What an agent does if its checkpoint fails or is slow
    #[arg(long, value_enum, default_value_t)]
    pub slow_checkpoint: SlowCheckpoint,

    /// How long a response waits for its checkpoint before that counts as slow
    #[arg(long, value_name = "TIME", default_value = "30s")]
    pub checkpoint_limit: humantime::Duration,
}

/// Where and when the host makes backups.
#[derive(Debug, Clone, Args)]
pub struct BackupOptions {
    /// Directory or s3://BUCKET/PREFIX for the backups of this host's domain
    #[arg(long, value_name = "LOCATION")]
    pub backup_to: Option<Location>,

    /// Time between two backups. Hosts with the same location make one between them [default: only
    /// on request]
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

    /// Most bytes that a backup sends in a second [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse_backup_pace)]
    pub backup_pace: Option<u64>,

    /// Credentials for S3: file:/PATH, env for a key or a role of ECS or EKS in the daemon's
    /// variables, or instance-role for the metadata service of EC2 [default: none, and S3 is
    /// refused]
    #[arg(long, value_name = "SOURCE")]
    pub backup_credentials: Option<CredentialSource>,

    /// URL of the S3 server [default: Amazon's]
    #[arg(long, value_name = "URL")]
    pub backup_endpoint: Option<String>,

    /// Where a request to S3 names the bucket
    #[arg(long, value_name = "STYLE", value_enum, default_value_t)]
    pub backup_addressing: BucketAddressing,

    /// Region of the bucket [default: that of a role of ECS or EKS, else us-east-1]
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

fn parse_backup_interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).map_err(|e| e.to_string())?;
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
    /// URL that gets each event of this host's domain in a signed POST. Hosts with the same URL
    /// send it once between them. May be repeated
    #[arg(long, value_name = "URL", requires = "webhook_secret")]
    pub webhook: Vec<String>,

    /// File with the secrets that sign webhooks, one in each line: whsec_, then 24 to 64 bytes in
    /// base64, then perhaps a space and the only URL that it serves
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

    /// API key of a model service: SERVICE=file:PATH or SERVICE=env:VARIABLE. Sandboxes get a
    /// placeholder, which the proxy replaces. May be repeated
    #[arg(long, value_name = "SERVICE=SOURCE")]
    pub model_key: Vec<String>,

    /// PEM file with further root certificates for model services. May be repeated
    #[arg(long, value_name = "FILE")]
    pub model_ca: Vec<PathBuf>,

    /// How long an unused connection of an agent to the model proxy stays open
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_idle_limit)]
    pub model_idle_limit: humantime::Duration,
}

fn parse_idle_limit(text: &str) -> Result<humantime::Duration, String> {
    let limit = humantime::parse_duration(text).map_err(|e| e.to_string())?;
    if !(1..=24 * 3600).contains(&limit.as_secs()) {
        return Err("choose a time from 1s to 24h".into());
    }
    Ok(limit.into())
}

/// The choice of a [`Durability`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum DurabilityOption {
    /// Its checkpoint and the response are committed.
    #[default]
    Committed,
    /// Its checkpoint is taken. The death of the host loses it.
    Captured,
}

/// The choice between an agent's progress and its safety.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum SlowCheckpoint {
    /// It goes on. The log, the metrics and `tidepool sandbox show` say so.
    #[default]
    Degrade,
    /// It waits until a checkpoint succeeds.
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

/// Runs sandboxes on this host and checkpoints their turns.
#[derive(Debug, Clone, Parser)]
#[command(name = "tidepool-host", about)]
#[command(after_help = "For the command that manages hosts, see `tidepool host --help`.")]
#[command(group(ArgGroup::new("store_access").multiple(true)))]
pub struct Config {
    /// TOML file whose keys are these options without their dashes. Flags and variables override
    /// it. The service reads /etc/tidepool/host.toml.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Directory for everything this host keeps. On another file system than ext4, images lie in an
    /// ext4 that is made in it.
    #[arg(long, env = "TIDEPOOL_STATE_DIR", default_value = "/var/lib/tidepool")]
    pub state_dir: PathBuf,

    /// Unix socket of the API.
    #[arg(
        long,
        env = "TIDEPOOL_SOCKET",
        default_value = "/run/tidepool/host.sock"
    )]
    pub socket: PathBuf,

    /// The runc binary, 1.2.8, 1.3.3, 1.4.0 or newer [default: Tidepool's own if it is
    /// installed, else `runc`].
    #[arg(long, env = "TIDEPOOL_RUNC")]
    pub runc: Option<PathBuf>,

    /// The CRIU binary, 4.2.1 or newer [default: Tidepool's own if it is installed, else `criu`].
    /// Without it, processes cannot be checkpointed.
    #[arg(long, env = "TIDEPOOL_CRIU")]
    pub criu: Option<PathBuf>,

    /// The isolation of new sandboxes that ask for none: container, or vm for a microVM.
    #[arg(
        long,
        env = "TIDEPOOL_ISOLATION",
        value_name = "KIND",
        default_value = "container"
    )]
    pub isolation: Isolation,

    /// How microVMs run. tcg emulates them, which is slow and no security boundary.
    #[arg(
        long,
        env = "TIDEPOOL_VM_ACCELERATOR",
        value_enum,
        value_name = "NAME",
        default_value = "kvm"
    )]
    pub vm_accelerator: VmAccelerator,

    /// Name of this host in `tidepool status` [default: the machine's].
    #[arg(long, env = "TIDEPOOL_HOST_NAME")]
    pub host_name: Option<String>,

    /// Declares that this host has something, for sandboxes with `--need NAME`. May be repeated.
    #[arg(long, value_name = "NAME", value_parser = parse_feature)]
    pub feature: Vec<String>,

    /// Domain of this host's sandboxes. They share chunks, and hosts of other domains do not see
    /// them.
    #[arg(long, default_value = "default")]
    pub domain: String,

    /// Address of a `tidepool-store` node to use instead of the embedded store. May be repeated.
    #[arg(
        long,
        env = "TIDEPOOL_STORE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "store_access"
    )]
    pub store: Vec<Address>,

    /// Directory with this host's certificate for that store, from `tidepool-store issue-client`.
    #[arg(long, value_name = "DIR", group = "store_access")]
    pub store_identity: Option<PathBuf>,

    /// File with the --secret of that store, which counts in place of --store-identity. It also
    /// gives this host an operator's rights.
    #[arg(
        long,
        value_name = "FILE",
        group = "store_access",
        requires = "domain_key"
    )]
    pub store_secret: Option<PathBuf>,

    /// File with the domain key, as 32 bytes or 64 hex digits. With it, a host of a separate store
    /// needs no invitation.
    #[arg(long, value_name = "FILE", requires = "store")]
    pub domain_key: Option<PathBuf>,

    /// How long a separate store lists this host as lost; 0s for ever. It can still come back.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_seconds)]
    pub forget_after: u32,

    /// How long the cluster waits for the next daemon after SIGTERM, before a failover [default: 1m
    /// in a pod and for `systemctl restart`, else 0s].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub restart_time: Option<u32>,

    /// PodTemplate of the pod that holds up `kubectl drain` while this host has sandboxes. With it,
    /// the host drains while its node, which has its name, is cordoned.
    #[arg(long, value_name = "NAME", requires = "listen")]
    pub kubernetes_anchor: Option<String>,

    /// Lifetime of the certificates of the embedded store and this host, which renew themselves
    /// [default: 3 years and 1 year].
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    pub certificate_lifetime: Option<Duration>,

    /// Address at which the other hosts of a cluster reach this one: its API by TCP, its store node
    /// by UDP. Without it, this host is alone.
    #[arg(long, env = "TIDEPOOL_LISTEN", value_name = "HOST:PORT")]
    #[arg(value_parser = parse_listen_address)]
    pub listen: Option<SocketAddr>,

    /// Treats users' certificates as tokens of this team. Without it, a user is root on this host.
    #[arg(long, value_name = "TEAM", value_parser = parse_team)]
    pub confine_users: Option<String>,

    /// Address on which the embedded store listens [default: that of --listen, else a free port of
    /// 127.0.0.1].
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub store_listen: Option<SocketAddr>,

    /// Address of the model proxy for agents outside their sandbox. It asks for no credentials,
    /// and its clients can use the keys of --model-key.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub model_listen: Option<SocketAddr>,

    /// Address of the E2B API, in plain HTTP unless --e2b-tls-cert is set.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub e2b: Option<SocketAddr>,

    /// API key for E2B clients without a team, the same on all hosts. Prefer the variable: other
    /// users can read a command line [default: only tokens are keys].
    #[arg(long, env = "TIDEPOOL_E2B_KEY", value_name = "KEY", hide_env_values = true, value_parser = parse_api_key)]
    pub e2b_key: Option<String>,

    /// Domain whose subdomains lead to the E2B API, for servers in sandboxes [default:
    /// localhost:PORT].
    #[arg(long, value_name = "DOMAIN", requires = "e2b")]
    pub e2b_domain: Option<String>,

    /// PEM file with the certificate chain of the E2B API, which then speaks only HTTPS. It is read
    /// again when it changes.
    #[arg(long, value_name = "FILE", requires = "e2b", requires = "e2b_tls_key")]
    pub e2b_tls_cert: Option<PathBuf>,

    /// PEM file with the private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "e2b_tls_cert")]
    pub e2b_tls_key: Option<PathBuf>,

    /// Ports of E2B sandboxes whose HTTP responses end only after a checkpoint: numbers with commas
    /// between them, `all` or `none`.
    #[arg(long, value_name = "PORTS", default_value = "49999")]
    pub e2b_durable_ports: tidepool_e2b::DurablePorts,

    /// Address of /metrics for Prometheus, and of /healthz and /readyz, in plain HTTP.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub metrics_listen: Option<SocketAddr>,

    /// Token from `tidepool host invite`. A host without images and sandboxes joins that cluster;
    /// a member ignores it.
    #[arg(long, env = "TIDEPOOL_JOIN", value_name = "TOKEN", requires = "listen")]
    pub join: Option<String>,

    /// Addresses for the links between this host and its sandboxes with a network, two for each.
    #[arg(long, value_name = "CIDR", default_value_t)]
    pub network_range: tidepool_runtime::LinkRange,

    /// PEM file with further root certificates for models, registries, webhooks and S3. May be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    pub outbound_ca: Vec<PathBuf>,

    /// Size in GiB of the sparse ext4 image that is made if --state-dir needs one.
    #[arg(long, default_value_t = 32)]
    pub image_gib: u64,

    /// Memory-backed directory for process images until they are sent.
    #[arg(long, default_value = "/dev/shm")]
    pub dump_dir: PathBuf,

    /// Restores with at least this much process memory fetch it when it is touched.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "8MiB")]
    pub lazy_memory_from: u64,

    /// Restores with at least this much in files fetch them when they are read.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "8MiB")]
    pub lazy_files_from: u64,

    #[command(flatten)]
    pub limits: LimitOptions,

    /// How long an image that no sandbox uses stays on this host, unless the disk runs short.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub keep_images: humantime::Duration,

    #[command(flatten)]
    pub registries: RegistryOptions,

    /// Checkpoints and stops a sandbox that has been paused for this long [default: never].
    #[arg(long, value_name = "TIME")]
    pub stop_paused_after: Option<humantime::Duration>,

    /// Puts a sandbox to sleep in the store that was idle for this long; 0s for never. An idle
    /// sandbox has no request, asks no model, exchanges no data with the outside, and uses under
    /// 1 % of a CPU. Its next request wakes it.
    #[arg(long, value_name = "TIME", default_value = "0s")]
    pub sleep_after: humantime::Duration,

    /// Checkpoints a sandbox whose processes ran although it had no command and no turn for this
    /// long; 0s for never.
    #[arg(long, value_name = "TIME", default_value = "30s")]
    pub checkpoint_idle_after: humantime::Duration,

    #[command(flatten)]
    pub upkeep: UpkeepOptions,

    #[command(flatten)]
    pub answers: AnswerOptions,

    #[command(flatten)]
    pub models: ModelOptions,

    #[command(flatten)]
    pub backups: BackupOptions,

    #[command(flatten)]
    pub webhooks: WebhookOptions,

    /// Probe set that watches sandboxes. `auto` takes the best one that this kernel allows.
    #[arg(long, env = "TIDEPOOL_PROBES", value_enum, default_value_t = Probes::Auto)]
    pub probes: Probes,

    /// Shortcut to switch off, by its name in `tidepool host show`. May be repeated.
    #[arg(
        long,
        env = "TIDEPOOL_WITHOUT_SHORTCUT",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub without_shortcut: Vec<tidepool_runtime::Shortcut>,

    /// Paths, in gitignore syntax, whose changes alone ask for no checkpoint in any sandbox. May be
    /// repeated; a sandbox's own rules come later.
    #[arg(long, value_name = "PATTERN")]
    pub ignore: Vec<String>,

    /// Accepts and seals the unsealed records in the store. The first start on the state directory
    /// of an older release does so by itself.
    #[arg(long)]
    pub seal_records: bool,

    /// Starts, dumps and restores a sandbox, prints what does not work, and exits.
    #[arg(long)]
    pub check: bool,
}

fn parse_api_key(key: &str) -> Result<String, &'static str> {
    if key.len() < 16 {
        return Err("a key has at least 16 characters; try e2b_$(openssl rand -hex 20)");
    }
    Ok(key.to_owned())
}

fn parse_team(name: &str) -> Result<String, &'static str> {
    let checked = is_team_name(name).then(|| name.to_owned());
    checked.ok_or("name a team as `tidepool team list` does")
}

fn parse_feature(name: &str) -> Result<String, String> {
    if name.starts_with(needs::BUILT_IN_PREFIX) {
        return Err("only a release has such features; upgrade, or choose another name".into());
    }
    needs::check_names(&[name.to_owned()]).map(|()| name.to_owned())
}

impl Config {
    /// Lists the features of this host: those of its release, and those of its operator.
    pub(crate) fn list_features(&self) -> Vec<String> {
        let built_in = needs::BUILT_IN.iter().map(|name| (*name).to_owned());
        built_in.chain(self.feature.iter().cloned()).collect()
    }

    /// Returns the name of this host: the one of the options, or the machine's.
    pub(crate) fn choose_host_name(&self) -> String {
        self.host_name.clone().unwrap_or_else(|| {
            let uname = rustix::system::uname();
            uname.nodename().to_string_lossy().into_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use tidepool_startup::config_file::{list_keys, parse_options};

    use super::*;

    #[test]
    fn packaged_file_shows_every_option_with_a_valid_value() {
        let sample = include_str!("../../../ops/packaging/host.toml");
        let lines = sample.lines().filter_map(|line| line.strip_prefix('#'));
        let is_setting = |line: &&str| line.starts_with(char::is_alphabetic);
        let text = lines.filter(is_setting).collect::<Vec<_>>().join("\n");
        let table: toml::Table = text.parse().unwrap();
        for (key, _) in list_keys(&Config::command()).filter(|(_, option)| !option.is_hide_set()) {
            assert!(table.contains_key(key), "host.toml lacks {key}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let arguments = ["host".into(), "--config".into(), file.path().into()];
        let config: Config = parse_options(arguments).unwrap();
        assert_eq!(config.limits.sandbox_memory, Some(4 << 30));
    }
}
