//! The daemon's options, which `main.rs` parses. The comments of their fields are the `--help`
//! text. `ops/packaging/host.toml` lists them too.

mod groups;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Parser, ValueEnum};
use ipnet::Ipv4Net;
use tidepool_inspector::ProbeSet;
use tidepool_proto::api::Isolation;
use tidepool_proto::needs;
use tidepool_proto::size::parse_size;
use tidepool_proto::teams::is_team_name;
use tidepool_startup::address::{Address, parse_listen_address};
use tidepool_startup::config_file::ListKeys;
use tidepool_startup::lifetime::parse_lifetime;
use tidepool_startup::seconds::{parse_seconds, parse_shown_time};
use tidepool_store_node::UpkeepOptions;

pub use self::groups::*;

/// The lists whose absence means more than "no items".
pub const LIST_KEYS: ListKeys<'_> = ListKeys {
    rights: &["lend-path", "registries"],
    defaults: &[
        ("store", "this host uses its embedded store or its token's"),
        ("webhook-kind", "webhooks get the events of all kinds"),
    ],
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VmAccelerator {
    Kvm,
    Tcg,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VmCpu {
    Auto,
    Basic,
    Haswell,
    CascadeLake,
    Zen,
}

/// The cloud that may take a spot host's machine away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SpotCloud {
    Aws,
    Gcp,
    Azure,
    #[value(name = "none")]
    Unwatched,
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

/// Runs sandboxes on this host and checkpoints their turns.
#[derive(Debug, Clone, Parser)]
#[command(name = "tidepool-host", about)]
#[command(after_help = "For the command that manages hosts, see `tidepool host --help`.")]
#[command(group(ArgGroup::new("store_access").multiple(true)))]
#[command(group(ArgGroup::new("member").multiple(true)))]
pub struct Config {
    /// TOML file whose keys are these options without the leading dashes. Flags and environment
    /// variables override the file. The service reads /etc/tidepool/host.toml.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Directory for everything that this host keeps. If the directory is not on ext4, the daemon
    /// creates a file with an ext4 file system there, and unpacks images into that file system.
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
    /// Without CRIU, processes cannot be checkpointed.
    #[arg(long, env = "TIDEPOOL_CRIU")]
    pub criu: Option<PathBuf>,

    /// Isolation of sandboxes that are created without --isolation: `container`, or `vm` for a
    /// microVM.
    #[arg(
        long,
        env = "TIDEPOOL_ISOLATION",
        value_name = "KIND",
        default_value = "container"
    )]
    pub isolation: Isolation,

    /// Make --own-size the default of the sandboxes that this host creates: their programs count
    /// the sandbox's CPUs and memory, and not the host's.
    #[arg(
        long,
        value_name = "BOOL",
        action = clap::ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub own_size: bool,

    /// How microVMs run. `tcg` emulates the CPU, which is slow and is not a security boundary.
    #[arg(
        long,
        env = "TIDEPOOL_VM_ACCELERATOR",
        value_enum,
        value_name = "NAME",
        default_value = "kvm"
    )]
    pub vm_accelerator: VmAccelerator,

    /// CPU model of new microVMs under KVM. `auto` takes the best model that this host can run.
    /// Give hosts of different ages the model of the oldest, so that microVMs can move among them.
    #[arg(long, value_enum, value_name = "MODEL", default_value = "auto")]
    pub vm_cpu: VmCpu,

    /// Name of this host in `tidepool status` and `tidepool host list` [default: the machine's host
    /// name].
    #[arg(long, env = "TIDEPOOL_HOST_NAME")]
    pub host_name: Option<String>,

    /// A feature of this host. A sandbox with `--need NAME` runs only on hosts that have that
    /// feature. May be repeated.
    #[arg(long, value_name = "NAME", value_parser = parse_feature)]
    pub feature: Vec<String>,

    /// Makes this host only answer requests. It stays ready, takes no sandboxes, and gives those
    /// that it has to other hosts.
    #[arg(
        long,
        value_name = "BOOL",
        action = clap::ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true",
        requires_if("true", "member")
    )]
    pub no_sandboxes: bool,

    /// Domain of this host's sandboxes. The sandboxes of a domain share chunks and a key, and hosts
    /// of other domains cannot see these sandboxes.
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

    /// Directory with this host's certificate for the separate store, from `tidepool-store
    /// issue-client`.
    #[arg(long, value_name = "DIR", group = "store_access")]
    pub store_identity: Option<PathBuf>,

    /// File with the separate store's --secret. Use this option instead of --store-identity. The
    /// secret also gives this host an operator's rights.
    #[arg(
        long,
        value_name = "FILE",
        group = "store_access",
        requires = "domain_key"
    )]
    pub store_secret: Option<PathBuf>,

    /// File with the domain key, as 32 bytes or 64 hex digits. With this file, a host of a separate
    /// store needs no join token to get the key from another host.
    #[arg(long, value_name = "FILE", requires = "store")]
    pub domain_key: Option<PathBuf>,

    /// How long after this host's loss a separate store removes the host from `tidepool host list`;
    /// 0s means never. A host that was removed in this way can still come back [default: 1h, or 10s
    /// with --spot].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub forget_after: Option<u32>,

    /// Makes this host a spot host, which has no store node, and evacuates at the notice of this
    /// cloud. `none` watches no notice. Give --join a token from `tidepool host invite --spot`.
    #[arg(long, value_enum, value_name = "CLOUD", groups = ["store_access", "member"])]
    pub spot: Option<SpotCloud>,

    /// Address of the cloud's metadata service. Tests name an imitation.
    #[arg(long, hide = true, default_value = "169.254.169.254:80")]
    pub spot_metadata: SocketAddr,

    /// How long the cluster waits for this daemon to restart after SIGTERM, before other hosts
    /// restore its sandboxes [default: 1m in a pod and for `systemctl restart`, else 0s].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub restart_time: Option<u32>,

    /// Name of a PodTemplate. While this host has sandboxes, the daemon keeps a pod from that
    /// template, which makes `kubectl drain` wait. The host drains itself while the Kubernetes node
    /// of the same name is cordoned.
    #[arg(long, value_name = "NAME", requires = "listen")]
    pub kubernetes_anchor: Option<String>,

    /// Lifetime of the certificates of the embedded store node and of this host, which are renewed
    /// automatically [default: 3 years for the node, 1 year for the host].
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    pub certificate_lifetime: Option<Duration>,

    /// Address at which the other hosts of a cluster reach this host. The API uses TCP, and the
    /// store node uses UDP. Without this option, the host is not part of a cluster. With --store,
    /// 0.0.0.0 announces the address from which this machine reaches the store. A spot host takes
    /// port 7440 of that address.
    #[arg(
        long,
        env = "TIDEPOOL_LISTEN",
        value_name = "HOST:PORT",
        group = "member"
    )]
    #[arg(value_parser = parse_listen_address)]
    pub listen: Option<SocketAddr>,

    /// Treats the holders of user certificates as members of this team. Without this option, such a
    /// user has the power of root on this host.
    #[arg(long, value_name = "TEAM", value_parser = parse_team)]
    pub confine_users: Option<String>,

    /// Directory or file that sandboxes may mount and that users may import, with all paths below
    /// it, or `none`. May be repeated [default: all paths].
    #[arg(long, value_name = "PATH", value_parser = parse_lent_path)]
    pub lend_path: Vec<PathBuf>,

    /// Address on which the embedded store listens [default: the address of --listen, else a free
    /// port of 127.0.0.1].
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub store_listen: Option<SocketAddr>,

    /// Address of the model proxy for agents that run outside their sandbox. The proxy asks for no
    /// credentials, so anyone who reaches the address can use the keys of --model-key.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub model_listen: Option<SocketAddr>,

    /// Address of the E2B API, in plain HTTP unless --e2b-tls-cert is set.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub e2b: Option<SocketAddr>,

    /// API key for E2B clients without a team, the same on all hosts. Prefer the environment
    /// variable, because other users can read a command line [default: only team tokens are
    /// accepted].
    #[arg(long, env = "TIDEPOOL_E2B_KEY", value_name = "KEY", hide_env_values = true, value_parser = parse_api_key)]
    pub e2b_key: Option<String>,

    /// DNS domain under which E2B clients reach servers in sandboxes. Its subdomains must resolve
    /// to the E2B API [default: localhost:PORT].
    #[arg(long, value_name = "DOMAIN", requires = "e2b")]
    pub e2b_domain: Option<String>,

    /// PEM file with the certificate chain of the E2B API, which then serves only HTTPS. The daemon
    /// reads the file again when the file changes.
    #[arg(long, value_name = "FILE", requires = "e2b", requires = "e2b_tls_key")]
    pub e2b_tls_cert: Option<PathBuf>,

    /// PEM file with the private key for --e2b-tls-cert.
    #[arg(long, value_name = "FILE", requires = "e2b_tls_cert")]
    pub e2b_tls_key: Option<PathBuf>,

    /// Ports of E2B sandboxes whose HTTP responses end only after a checkpoint: a list of numbers
    /// separated by commas, `all` or `none`.
    #[arg(long, value_name = "PORTS", default_value = "49999")]
    pub e2b_durable_ports: tidepool_e2b::DurablePorts,

    /// Address of /metrics for Prometheus, and of /healthz and /readyz, in plain HTTP.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    pub metrics_listen: Option<SocketAddr>,

    /// Join token from `tidepool host invite`. A host joins that cluster if its own store has no
    /// images, sandboxes, teams or retention rules. A host that has joined ignores the token.
    #[arg(long, env = "TIDEPOOL_JOIN", value_name = "TOKEN", requires = "member")]
    pub join: Option<String>,

    /// Address range for the links between this host and its sandboxes. Each sandbox with a network
    /// takes two addresses.
    #[arg(long, value_name = "CIDR", default_value_t)]
    pub network_range: tidepool_runtime::LinkRange,

    /// IPv4 range that counts as a private network although its addresses are public, such as the
    /// range of a Kubernetes cluster's Services. May be repeated.
    #[arg(long, value_name = "CIDR", value_parser = parse_private_range)]
    pub private_range: Vec<Ipv4Net>,

    /// PEM file with additional root certificates for models, registries, webhooks and S3. May be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    pub outbound_ca: Vec<PathBuf>,

    /// Size in GiB of the sparse file with an ext4 file system, which the daemon creates if
    /// --state-dir is not on ext4. A smaller file grows at the start [default: the disk's size].
    #[arg(long)]
    pub image_gib: Option<u64>,

    /// Memory-backed directory that holds the dumps of processes until they are sent to the store.
    #[arg(long, default_value = "/dev/shm")]
    pub dump_dir: PathBuf,

    /// If a checkpoint has at least this much process memory, a restore starts first and fetches
    /// each page when a process touches the page.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "8MiB")]
    pub lazy_memory_from: u64,

    /// If a checkpoint has at least this much data in files, a restore starts first and fetches the
    /// data when a program reads it.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "8MiB")]
    pub lazy_files_from: u64,

    #[command(flatten)]
    pub limits: LimitOptions,

    /// How long an image that no sandbox uses stays on this host, unless the disk runs short.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_shown_time)]
    pub keep_images: humantime::Duration,

    /// Which files of an image this host fetches.
    #[arg(long, value_enum, value_name = "FILES", default_value_t = ImageFetch::All)]
    pub image_fetch: ImageFetch,

    #[command(flatten)]
    pub registries: RegistryOptions,

    /// Checkpoints and stops a sandbox that has been paused for this long [default: never].
    #[arg(long, value_name = "TIME", value_parser = parse_shown_time)]
    pub stop_paused_after: Option<humantime::Duration>,

    /// Puts a sandbox to sleep after it has been idle for this long; 0s means never. An idle
    /// sandbox has no request, asks no model, exchanges no data with the outside, and uses under 1
    /// % of a CPU. The next request wakes the sandbox.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_shown_time)]
    pub sleep_after: humantime::Duration,

    /// Checkpoints a sandbox whose background processes have run, once the sandbox has had no
    /// command and no turn for this long. Work that ends is saved sooner. 0s means never.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_shown_time)]
    pub checkpoint_idle_after: humantime::Duration,

    /// Masks a sandbox that others keep from its CPUs for more than this share of the time in which
    /// the sandbox could run, once the wait has reached 1.5 s; 100 means never.
    #[arg(
        long,
        env = "TIDEPOOL_MASK_CPU_WAIT",
        value_name = "PERCENT",
        default_value_t = 60,
        value_parser = clap::value_parser!(u8).range(1..=100)
    )]
    pub mask_cpu_wait: u8,

    /// Masks a sandbox after one freeze of this length, or once it has lost this much time within
    /// a short stretch; 0s means never. Time limits need 2.5 times their usual duration, and 2 s
    /// more than this time.
    #[arg(
        long,
        env = "TIDEPOOL_MASK_LOST_TIME",
        value_name = "TIME",
        default_value = "5s",
        value_parser = parse_shown_time
    )]
    pub mask_lost_time: humantime::Duration,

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

    /// Set of eBPF probes that watches what sandboxes change. `auto` takes the best set that this
    /// kernel allows.
    #[arg(long, env = "TIDEPOOL_PROBES", value_enum, default_value_t = Probes::Auto)]
    pub probes: Probes,

    /// Switches off one of the optimisations that `tidepool host show` lists under "shortcuts". May
    /// be repeated.
    #[arg(
        long,
        env = "TIDEPOOL_WITHOUT_SHORTCUT",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub without_shortcut: Vec<tidepool_runtime::Shortcut>,

    /// Takes no checkpoint for a turn that changes only paths which match this gitignore pattern,
    /// in any sandbox. A sandbox's own patterns override these patterns. May be repeated.
    #[arg(long, value_name = "PATTERN")]
    pub ignore: Vec<String>,

    /// Accepts records in the store that an old release wrote without encryption, and encrypts
    /// them. You need this option only if an error asks for it: the first start on an old release's
    /// state directory does the same by itself.
    #[arg(long)]
    pub seal_records: bool,

    /// Checks this machine's settings, and starts, dumps and restores a trial sandbox. Prints each
    /// fault with its cure, and exits.
    #[arg(long)]
    pub check: bool,
}

fn parse_private_range(text: &str) -> Result<Ipv4Net, &'static str> {
    let range = text
        .parse::<Ipv4Net>()
        .ok()
        .filter(|net| *net == net.trunc());
    range.ok_or("name an IPv4 network by its first address, such as 203.0.113.0/24")
}

/// The value of `--lend-path` that lends nothing.
pub(crate) const NO_PATH: &str = "none";

fn parse_lent_path(text: &str) -> Result<PathBuf, &'static str> {
    let path = (text == NO_PATH || text.starts_with('/')).then(|| text.into());
    path.ok_or("name an absolute path, or none")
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
    /// Returns the lost time that masks.
    pub fn limit_lost_time(&self) -> std::time::Duration {
        let limit = Some(*self.mask_lost_time).filter(|limit| !limit.is_zero());
        limit.unwrap_or(std::time::Duration::MAX)
    }

    /// Lists the features of this host: those of its release, and those of its operator.
    pub(crate) fn list_features(&self) -> Vec<String> {
        let built_in = needs::BUILT_IN.iter().map(|name| (*name).to_owned());
        let closed = self.no_sandboxes.then(|| needs::NO_SANDBOXES.to_owned());
        let own = self.feature.iter().cloned();
        built_in.chain(closed).chain(own).collect()
    }

    /// Returns how many seconds after this host's loss the store forgets it. 0 means never.
    pub fn choose_forget_after(&self) -> u32 {
        // A lost store node needs an operator, and the record of its host names it.
        if self.store.is_empty() {
            return 0;
        }
        let default = if self.spot.is_some() { 10 } else { 3600 };
        self.forget_after.unwrap_or(default)
    }

    /// Returns the name of this host: the one of the options, or the machine's.
    pub fn choose_host_name(&self) -> String {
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
    fn size_without_a_unit_is_refused_by_its_key() {
        for key in ["total-memory", "sandbox-memory", "sandbox-disk"] {
            let refusal = Config::try_parse_from(["host", &format!("--{key}=48")]).unwrap_err();
            assert!(refusal.to_string().contains(key), "{refusal}");
        }
    }

    #[test]
    fn error_of_syntax_has_its_position_and_no_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "spot = 'aws'\njoin = very_secret\n").unwrap();
        let arguments = ["host".into(), "--config".into(), file.path().into()];
        let parsed = parse_options::<Config>(arguments, &LIST_KEYS);
        let text = parsed.unwrap_err().to_string();
        assert!(text.contains("line 2, column 8"), "{text}");
        assert!(!text.contains("very_secret"), "{text}");
    }

    /// The scripts of the tests set `TIDEPOOL_REGISTRIES`, which would override a file.
    #[derive(Parser)]
    #[command(mut_args = |option| option.env(None))]
    struct WithoutVariables {
        #[command(flatten)]
        config: Config,
    }

    #[test]
    fn empty_list_never_means_a_default_in_silence() {
        let command = Config::command();
        let is_list = |option: &clap::Arg| matches!(option.get_action(), clap::ArgAction::Append);
        let mut emptied = Vec::new();
        for (key, option) in list_keys(&command).filter(|(_, option)| is_list(option)) {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, format!("{key} = []")).unwrap();
            let arguments = ["host".into(), "--config".into(), file.path().into()];
            let parsed = parse_options::<WithoutVariables>(arguments, &LIST_KEYS).unwrap();
            let config = parsed.options.config;
            let lends_nothing = config.lend_path == [PathBuf::from(NO_PATH)];
            let is_closed = lends_nothing || config.registries.registries == ["none"];
            let has_default = option.get_help().unwrap().to_string().contains("[default");
            assert!(
                !has_default || is_closed || !parsed.warnings.is_empty(),
                "{key}"
            );
            emptied.extend(is_closed.then_some(key));
        }
        assert_eq!(emptied, ["lend-path", "registries"]);
    }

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
        let config: Config = parse_options(arguments, &LIST_KEYS).unwrap().options;
        assert_eq!(config.limits.sandbox_memory, Some(4 << 30));
    }
}
