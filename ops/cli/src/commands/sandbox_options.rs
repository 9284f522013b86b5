//! The options of a new sandbox, which `tidepool sandbox create` and `tidepool run` share.

use clap::Args;
use tidepool_proto::api::volumes::{ImageMount, VolumeMount};
use tidepool_proto::api::{
    CreateSandbox, Fallback, Isolation, MountSpec, OnExpiry, ResultDurability,
};
use tidepool_proto::labels::parse_label;
use tidepool_startup::seconds::parse_seconds;

use crate::args::{parse_cpus, parse_not_empty};
use crate::commands::container_options::ContainerOptions;
use crate::commands::egress::EgressOptions;
use crate::commands::volume::{parse_image_mount, parse_volume};
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// The options of a new sandbox that `tidepool run` has too.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("outside").multiple(true)
    .args(["network", "allow", "report_only", "secret", "writes"]))]
pub(crate) struct SandboxOptions {
    /// Memory limit, such as 512M or 2GiB [default: the host's `sandbox-memory`]
    #[arg(short, long, value_name = "SIZE", value_parser = human::parse_size)]
    memory: Option<u64>,
    /// Limit of CPU time, as a number of CPUs such as 2 or 0.5 [default: all CPUs]
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u32>,
    /// Maximum number of processes and threads [default: the host's `sandbox-pids`]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(alias = "pids-limit")]
    pids: Option<u32>,
    /// Size limit of new and changed files [default: the host's `sandbox-disk`]
    #[arg(long, value_name = "SIZE", value_parser = human::parse_size)]
    disk: Option<u64>,
    /// Allow connections to public addresses through this host. MODE is `bridge`, which means the
    /// same, or `none` [default: no network]
    #[arg(long, alias = "net", value_name = "MODE", value_parser = parse_network)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "bridge")]
    network: Option<bool>,
    /// Allow connections to the private networks of this host too
    #[arg(long, requires = "outside")]
    private_networks: bool,
    #[command(flatten)]
    egress: EgressOptions,
    #[command(flatten)]
    container: ContainerOptions,
    /// Mount a host directory; checkpoints do not include its files
    #[arg(long, value_name = "SOURCE:TARGET[:ro]", value_parser = parse_mount)]
    mount: Vec<MountSpec>,
    /// Attach a named volume, as its only writer or with :ro as a reader; repeatable
    #[arg(long, value_name = "NAME:PATH[:ro]", value_parser = parse_volume)]
    volume: Vec<VolumeMount>,
    /// Mount the files of an image at a path, read-only; repeatable
    #[arg(long, value_name = "IMAGE:PATH", value_parser = parse_image_mount)]
    mount_image: Vec<ImageMount>,
    /// Take no checkpoint for a turn that changes only paths which match this gitignore pattern;
    /// repeatable
    #[arg(long, value_name = "PATTERN")]
    ignore: Vec<String>,
    /// Send this agent's model requests through the host: aider, claude, codex, gemini,
    /// mini-swe-agent, opencode or other
    #[arg(long, value_name = "NAME")]
    agent: Option<String>,
    /// Use this URL for a model service (anthropic, openai, gemini) instead of its public URL;
    /// repeatable
    #[arg(long, value_name = "SERVICE=URL", requires = "agent", value_parser = parse_model_url)]
    model_url: Vec<(String, String)>,
    /// Let the sandbox reach this model server, and end a turn at each step that goes there;
    /// `@models` names the well-known providers, and `none` no server; repeatable [default: with a
    /// network, the team's or the host's setting]
    #[arg(long, value_name = "HOST[:PORT]")]
    model_at: Vec<String>,
    /// What to do after a failure, if no host can restore the sandbox's newest processes [default:
    /// files]
    #[arg(long, value_enum, value_name = "WAY")]
    if_unrestorable: Option<FallbackOption>,
    /// Fail a turn whose processes cannot be saved, instead of committing only its files
    #[arg(long)]
    require_processes: bool,
    /// Whether the result of a command waits for its checkpoint
    #[arg(long, value_enum, default_value_t)]
    durability: DurabilityOption,
    /// Keep the last dump of background processes that a turn cannot have touched. A restore may
    /// take back up to 30 s of their work that nobody has seen
    #[arg(long)]
    skip_untouched_servers: bool,
    /// Let programs such as bubblewrap create namespaces and mounts. This exposes more of the
    /// host's kernel to the sandbox
    #[arg(long)]
    nested_namespaces: bool,
    /// Let programs count the sandbox's CPUs and memory, and not the host's. It needs --cpus
    /// [default: the team's setting, else the host's]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    own_size: Option<bool>,
    /// `container`, or `vm` for a microVM with its own kernel [default: the team's setting, else
    /// the host's]
    #[arg(long, value_name = "KIND")]
    isolation: Option<Isolation>,
    /// Run the sandbox only on hosts that show this feature in `tidepool host list`; repeatable
    #[arg(long, value_name = "FEATURE")]
    need: Vec<String>,
    /// Let the sandbox sleep after this idle time, until its next request; 0s means never [default:
    /// the host's `sleep-after`]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    sleep_after: Option<u32>,
    /// Start the sandbox on this host, given by its name or the start of its id [default: a host
    /// with free memory]
    #[arg(long, value_name = "HOST", value_parser = parse_not_empty)]
    host: Option<String>,
    /// If no host has free memory, wait up to this time, such as 5m [default: fail at once]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    wait: Option<u32>,
    /// Time to live, such as 2h; `tidepool sandbox renew` restarts the time [default: none]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    ttl: Option<u32>,
    /// What happens at the end of --ttl: `sleep`, or `remove`, which deletes the sandbox with its
    /// checkpoints [default: sleep]
    #[arg(long, value_name = "ACTION", requires = "ttl")]
    on_expiry: Option<OnExpiry>,
    /// Label by which lists, removals and events can select the sandbox; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
enum DurabilityOption {
    /// The result returns after its checkpoint is committed
    #[default]
    Committed,
    /// The result returns before its checkpoint. If the host dies in between, the command runs
    /// again
    Journaled,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FallbackOption {
    /// Restore the newest files without processes
    Files,
    /// Restore an older checkpoint with its processes; later turns are lost
    Older,
    /// Leave the sandbox dead, and retry from time to time
    Wait,
}

impl From<FallbackOption> for Fallback {
    fn from(option: FallbackOption) -> Self {
        match option {
            FallbackOption::Files => Self::Files,
            FallbackOption::Older => Self::Older,
            FallbackOption::Wait => Self::Wait,
        }
    }
}

impl SandboxOptions {
    /// Tells whether any option is about the network.
    pub(crate) fn chooses_network(&self) -> bool {
        let names_server = self.model_at.iter().any(|server| server != "none");
        self.network.is_some() || self.opens_network() || names_server
    }

    /// Refuses options that contradict each other, and warns about those that differ from Docker's.
    pub(crate) fn check_conflicts(&self, ui: Ui) -> Result<(), Failure> {
        self.container.warn_about_differences(ui);
        for (key, value) in &self.label {
            if self.label.iter().any(|(k, v)| k == key && v != value) {
                let key = human::escape(key);
                let text =
                    format!("the label {key} is given with two values, but can have only one");
                return Err(Failure::usage(text));
            }
        }
        if self.network == Some(false) && self.opens_network() {
            return Err(Failure::usage(
                "`--network none` excludes --private-networks, and rules such as --allow",
            ));
        }
        Ok(())
    }

    fn opens_network(&self) -> bool {
        self.private_networks || self.egress != EgressOptions::default()
    }

    pub(crate) fn into_request(self, name: String, image: String) -> CreateSandbox {
        let mut request = CreateSandbox {
            name,
            image,
            memory_bytes: self.memory,
            pids: self.pids,
            disk_bytes: self.disk,
            cpu_millis: self.cpus,
            network: self.network.unwrap_or(false),
            private_networks: self.private_networks,
            egress: self.egress.into_policy(),
            mounts: self.mount,
            volumes: self.volume,
            image_mounts: self.mount_image,
            ignore: self.ignore,
            agent: self.agent,
            model_urls: self.model_url.into_iter().collect(),
            model_at: self.model_at,
            if_unrestorable: self.if_unrestorable.map(Fallback::from),
            require_processes: self.require_processes,
            durability: match self.durability {
                DurabilityOption::Committed => ResultDurability::Committed,
                DurabilityOption::Journaled => ResultDurability::Journaled,
            },
            skip_untouched_servers: self.skip_untouched_servers,
            nested_namespaces: self.nested_namespaces,
            own_size: self.own_size,
            isolation: self.isolation,
            needs: self.need,
            sleep_after_s: self.sleep_after,
            host: self.host,
            wait_s: self.wait,
            ttl_s: self.ttl,
            on_expiry: self.on_expiry,
            labels: self.label.into_iter().collect(),
            ..CreateSandbox::default()
        };
        self.container.add_to(&mut request);
        request
    }
}

/// Parses Docker's name of a network into whether the sandbox has one.
fn parse_network(text: &str) -> Result<bool, String> {
    match text {
        "bridge" | "default" => Ok(true),
        "none" => Ok(false),
        "host" => Err(
            "a sandbox never shares its host's network; use `--network=bridge \
                       --private-networks`, and `tidepool port` to reach its servers"
                .into(),
        ),
        _ => Err(
            "choose `bridge` or `none`; for containers that reach each other, use \
                  `tidepool sandbox create NAME --compose FILE`"
                .into(),
        ),
    }
}

fn parse_model_url(text: &str) -> Result<(String, String), String> {
    let (service, url) = text
        .split_once('=')
        .ok_or("write it like openai=http://gpu:8000")?;
    Ok((service.to_owned(), url.to_owned()))
}

/// Splits Docker's `type=bind,source=SOURCE,target=TARGET[,readonly]` like the form with colons.
fn split_long_mount(text: &str) -> Result<Vec<&str>, String> {
    let mut parts = vec!["", "", "rw"];
    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "true")) {
            ("type", "bind") | ("consistency", _) | ("readonly" | "ro", "false" | "0") => {}
            ("type", "volume") => return Err("for a volume, write --volume NAME:PATH".into()),
            ("type", "tmpfs") => return Err("for a tmpfs, write --tmpfs PATH".into()),
            ("source" | "src", source) => parts[0] = source,
            ("target" | "destination" | "dst", target) => parts[1] = target,
            ("readonly" | "ro", "true" | "1") => parts[2] = "ro",
            _ => return Err(format!("a mount takes no {field:?}")),
        }
    }
    Ok(parts)
}

fn parse_mount(text: &str) -> Result<MountSpec, String> {
    let parts =
        match text.split(',').any(|field| field.starts_with("type=")) && !text.contains(":/") {
            true => split_long_mount(text)?,
            false => text.split(':').collect(),
        };
    let (source, target, read_only) = match parts[..] {
        [source, target] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        [source, target, "rw"] => (source, target, false),
        _ => return Err(format!("{text:?} is not SOURCE:TARGET or SOURCE:TARGET:ro")),
    };
    if source.is_empty() || !target.starts_with('/') {
        return Err(
            "SOURCE must be a directory of this host, TARGET an absolute path in the sandbox"
                .to_owned(),
        );
    }
    let source = std::path::absolute(source).map_err(|e| e.to_string())?;
    let source = source
        .to_str()
        .ok_or("SOURCE is not valid UTF-8")?
        .to_owned();
    Ok(MountSpec {
        source,
        target: target.to_owned(),
        read_only,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_without_an_absolute_target_is_refused() {
        let mount = parse_mount("/data:/mnt:ro").unwrap();
        assert!(mount.read_only && mount.source == "/data" && mount.target == "/mnt");
        for wrong in ["/data", "/a:b", "/a:/b:zz"] {
            assert!(parse_mount(wrong).is_err(), "{wrong}");
        }
    }
}
