//! The options of `docker run` that set up a container, and those that change nothing here.

use std::net::IpAddr;

use clap::Args;
use tidepool_proto::api::CreateSandbox;
use tidepool_proto::api::groups::{CAPABILITIES, NOWHERE, TmpfsMount, Ulimit};

use crate::human;
use crate::ui::Ui;

const HOST_GATEWAY: &str = "host-gateway";
const PTRACE: &str = "SYS_PTRACE";

#[derive(Debug, Args)]
pub(super) struct ContainerOptions {
    /// Size of /dev/shm [default: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = human::parse_size)]
    shm_size: Option<u64>,
    /// Mount an empty directory in memory; OPTIONS may have size=SIZE and mode=OCTAL; repeatable
    #[arg(long, value_name = "PATH[:OPTIONS]", value_parser = parse_tmpfs)]
    tmpfs: Vec<Tmpfs>,
    /// Resource limit of all commands, such as nofile=1024:4096; -1 means no limit; repeatable
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = parse_ulimit)]
    ulimit: Vec<(String, Ulimit)>,
    /// Add a line to /etc/hosts; repeatable
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = parse_host)]
    add_host: Vec<(String, Option<IpAddr>)>,
    #[arg(long, hide = true)]
    init: bool,
    #[arg(long, hide = true, value_parser = parse_platform)]
    platform: Option<()>,
    #[arg(long, hide = true, value_parser = parse_restart)]
    restart: Option<()>,
    #[arg(long, hide = true, value_parser = parse_pull)]
    pull: Option<()>,
    #[arg(long, hide = true, value_parser = parse_capability)]
    cap_add: Vec<String>,
    #[arg(long, hide = true, allow_hyphen_values = true)]
    #[arg(aliases = ["expose", "log-driver", "log-opt", "memory-reservation"])]
    memory_swap: Vec<String>,
}

#[derive(Debug, Clone)]
struct Tmpfs {
    mount: TmpfsMount,
    /// The options that have no effect.
    ignored: Vec<String>,
}

impl ContainerOptions {
    pub(super) fn warn_about_differences(&self, ui: Ui) {
        let warn = |text: String| ui.warn(&human::escape(&text));
        for Tmpfs { mount, ignored } in self.tmpfs.iter().filter(|own| !own.ignored.is_empty()) {
            warn(format!(
                "{} is mounted without {}",
                mount.target,
                ignored.join(",")
            ));
        }
        for (name, _) in self
            .add_host
            .iter()
            .filter(|(_, address)| address.is_none())
        {
            let why = "which leads nowhere: no sandbox reaches its host";
            warn(format!("{name} gets the address {NOWHERE}, {why}"));
        }
        if self.cap_add.iter().any(|name| name == PTRACE) {
            warn(format!(
                "{PTRACE} has no effect: a debugger traces only its user's processes"
            ));
        }
    }

    pub(super) fn add_to(self, request: &mut CreateSandbox) {
        request.shm_bytes = self.shm_size;
        for Tmpfs { mount, .. } in self.tmpfs {
            match mount.target.as_str() {
                // Each sandbox has this tmpfs already.
                "/dev/shm" => request.shm_bytes = mount.size_bytes.or(request.shm_bytes),
                _ => request.tmpfs.push(mount),
            }
        }
        request.ulimits.extend(self.ulimit);
        // The first address of a name counts, as in a hosts file.
        for (name, address) in self.add_host.into_iter().rev() {
            let address = address.unwrap_or(NOWHERE.into());
            request.extra_hosts.insert(name, address.to_string());
        }
    }
}

fn parse_tmpfs(text: &str) -> Result<Tmpfs, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let (mut mount, mut ignored) = (TmpfsMount::default(), Vec::new());
    target.trim_end_matches('/').clone_into(&mut mount.target);
    for option in options.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) if !size.ends_with('%') => {
                mount.size_bytes = Some(human::parse_size(size)?).filter(|bytes| *bytes > 0);
            }
            ("mode", mode) => {
                let mode = u32::from_str_radix(mode, 8);
                mount.mode = Some(mode.map_err(|_| "write the mode in octal, such as 1777")?);
            }
            ("" | "rw" | "exec" | "nosuid" | "nodev" | "noatime" | "relatime", _) => {}
            _ => ignored.push(option.to_owned()),
        }
    }
    Ok(Tmpfs { mount, ignored })
}

fn parse_ulimit(text: &str) -> Result<(String, Ulimit), String> {
    let parse = || {
        let (name, values) = text.split_once('=')?;
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        let (soft, hard) = (soft.parse().ok()?, hard.parse().ok()?);
        Some((name.to_owned(), Ulimit { soft, hard }))
    };
    parse().ok_or_else(|| "write it like nofile=1024 or nofile=1024:4096".into())
}

/// Returns no address for `host-gateway`.
fn parse_host(text: &str) -> Result<(String, Option<IpAddr>), String> {
    let wrong = || "write it like db:10.0.0.5".to_owned();
    let (name, address) = text.split_once([':', '=']).ok_or_else(wrong)?;
    let address = (address != HOST_GATEWAY).then(|| address.trim_matches(['[', ']']).parse());
    Ok((name.to_owned(), address.transpose().map_err(|_| wrong())?))
}

fn require(is_harmless: bool, advice: &str) -> Result<(), String> {
    is_harmless.then_some(()).ok_or_else(|| advice.to_owned())
}

fn parse_platform(text: &str) -> Result<(), String> {
    let is_own = matches!(text, "linux" | "amd64" | "linux/amd64" | "linux/x86_64");
    require(is_own, "sandboxes run only linux/amd64")
}

fn parse_restart(text: &str) -> Result<(), String> {
    let advice = "leave it out: a sandbox outlives its host and a reboot by itself, and only a \
                  service of `tidepool sandbox create NAME --compose FILE` starts again";
    require(text == "no", advice)
}

fn parse_pull(text: &str) -> Result<(), String> {
    require(
        text == "missing",
        "first run `tidepool pull IMAGE`, or leave it out",
    )
}

fn parse_capability(text: &str) -> Result<String, String> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("CAP_").unwrap_or(&text);
    let advice = "for mounts, devices or Docker inside, create the sandbox with `--isolation vm`";
    require(name == PTRACE || CAPABILITIES.contains(&name), advice).map(|()| name.to_owned())
}
