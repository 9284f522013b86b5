//! `tidepool-host --check`: tries whether sandboxes work on this machine, with a real one.
//! The trial starts of a running daemon use the same sandbox.

use std::path::Path;

use tidepool_inspector::{Inspector, Target};
use tidepool_proto::ErrorKind;
use tidepool_runtime::{
    Containers, ExitStatus, JobRequest, Layers, RuntimeConfig, SandboxError, SandboxName,
    SandboxSpec, check_firewall,
};

use super::setup::{check_runc, load_inspector, open_runtime, runtime_config};
use crate::backend::BUILD_PREFIX;
use crate::config::Config;
use crate::container::host::ContainerHost;
use crate::container::memory::dumps::Dumps;
use crate::disks::free_space::DiskSpace;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::sandbox_disk::Disk;
use crate::error::{Context, HostError, Result, chain};
use crate::sandbox::shorten;
use crate::state::state_dir::StagingDir;

const DISK_BYTES: u64 = 64 << 20;
const DUMP_BUDGET: u64 = 256 << 20;
/// The longest line of the report, in bytes.
const MAX_LINE: usize = 400;
/// The trial's only program. As a command, init reads its input to the end and then exits.
const PROGRAM: &str = "/.tidepool/init";
const EXIT_AT_END_OF_INPUT: i32 = 64;
/// Guards nothing: only the host and init itself are in the sandbox's network.
const KEY: [u8; 32] = [0; 32];

/// Tries everything that containers need, and prints each fault after the caller's `warnings`.
///
/// # Errors
/// `Unavailable` if there is any warning, even one with which the daemon would start.
pub async fn check_machine(config: &Config, mut warnings: Vec<String>) -> Result<()> {
    // A long path must not cut off the command that cures a setting.
    let with_commands = warnings.len();
    let kernel = rustix::system::uname();
    print_line("kernel", &kernel.release().to_string_lossy());
    let inspector = load_inspector(config, &mut warnings);
    match &inspector {
        Ok(inspector) => {
            print_line("probes", inspector.probe_set());
            for why in inspector.fallbacks() {
                print_line("probes", &why);
            }
        }
        Err(e) => {
            print_line("probes", "none");
            warnings.push(e.message.clone());
        }
    }
    if !Path::new("/sys/kernel/btf/vmlinux").exists() {
        warnings.push("eBPF probes need BTF; boot a kernel with CONFIG_DEBUG_INFO_BTF".into());
    }
    if let Err(e) = try_runtime(config, inspector.as_deref().ok(), &mut warnings).await {
        warnings.push(e.message);
    }
    match check_firewall(config.network_range).await {
        Ok(found) => warnings.extend(found.iter().map(|p| format!("{}; {}", p.cause, p.remedy))),
        Err(e) => warnings.push(format!("cannot read the firewall: {}", chain(&e))),
    }
    for (index, warning) in warnings.iter().enumerate() {
        if index < with_commands {
            println!("warning: {warning}");
        } else {
            print_line("warning", warning);
        }
    }
    if warnings.is_empty() {
        return Ok(());
    }
    let text = "this machine lacks what the warnings name";
    Err(HostError::new(ErrorKind::Unavailable, text))
}

fn print_line(subject: &str, text: &str) {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    println!("{subject}: {}", shorten(&text, MAX_LINE));
}

/// Tries the programs and a sandbox in directories of their own, also beside a running daemon.
async fn try_runtime(
    config: &Config,
    inspector: Option<&Inspector>,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let dir = StagingDir::create(&std::env::temp_dir(), "tidepool-check-");
    let dir = dir.context("the check needs a writable directory in TMPDIR")?;
    let name = dir.path().file_name().unwrap_or_default();
    let disk = Disk::new(dir.path());
    disk.create(DISK_BYTES)?;
    let root = disk.root();
    let runtime = open_runtime(RuntimeConfig {
        cgroup_parent: name.to_string_lossy().into_owned(),
        ..runtime_config(config, root.join("run"), root.join("runtime"))
    });
    let runtime = runtime.await.map_err(|e| match e {
        SandboxError::MissingRuntime { .. } => describe_missing(&e.to_string(), "--runc"),
        _ => HostError::from(e),
    });
    let runtime = runtime.context("runc")?;
    let found = runtime.capabilities();
    print_line("runc", &found.runc);
    check_runc(found, warnings);
    let criu = found
        .criu
        .as_ref()
        .map_err(|why| describe_missing(why, "--criu"));
    print_line("criu", criu.context("processes cannot be checkpointed")?);

    let space = DiskSpace::new(dir.path(), 0).into();
    let dumps = Dumps::new(config.dump_dir.join(name), DUMP_BUDGET, root.into(), space);
    dumps
        .clear()
        .context("--dump-dir needs a writable directory in memory")?;
    let trial = Trial {
        runtime: &runtime,
        name: SandboxName::new("check")?,
        layers: make_layers(root)?,
    };
    let tried = trial.run(inspector, &dumps).await;
    let removed = runtime.destroy(&trial.name).await;
    runtime.resources().close();
    dumps.close();
    tried.and(removed.map_err(HostError::from))
}

/// Starts and removes a sandbox without an image, among the sandboxes of a running daemon.
pub(super) async fn try_start(host: &ContainerHost) -> Result<()> {
    // With one name for all trials, a host that cannot remove them collects no remains.
    let name = SandboxName::new(&format!("{BUILD_PREFIX}trial"))?;
    let dir = SandboxDir(host.staging_dir.join(name.as_str()));
    let remove = || async {
        let mounts = dir.hold_mounts();
        host.runtime.destroy(&name).await?;
        dir.discard_held(&host.disks.trash, mounts)
    };
    let start = async {
        remove().await?;
        host.disks.create_disk(&dir, DISK_BYTES).await?;
        let trial = Trial {
            runtime: &host.runtime,
            name: name.clone(),
            layers: make_layers(dir.disk().root())?,
        };
        trial.start_sandbox(Some(&*host.inspector)).await
    };
    let started = start.await;
    if let Err(error) = remove().await {
        tracing::warn!(%error, "cannot remove the sandbox of a trial start");
    }
    started
}

fn describe_missing(why: &str, option: &str) -> HostError {
    HostError::failed(format!(
        "{why}; install Tidepool's package, or name the binary with {option}"
    ))
}

fn make_layers(root: &Path) -> Result<Layers> {
    let [lower, upper, work, merged] = ["lower", "upper", "work", "merged"].map(|d| root.join(d));
    for dir in [&lower, &upper, &work, &merged] {
        std::fs::create_dir(dir).context(format!("making {}", dir.display()))?;
    }
    Ok(Layers {
        lower: vec![lower],
        contents: Vec::new(),
        upper,
        work,
        merged,
    })
}

/// A sandbox without an image, with one process that waits for input.
struct Trial<'a> {
    runtime: &'a Containers,
    name: SandboxName,
    layers: Layers,
}

impl Trial<'_> {
    async fn run(&self, inspector: Option<&Inspector>, dumps: &Dumps) -> Result<()> {
        let started = self.start_sandbox(inspector).await;
        started.context("a sandbox does not start")?;
        print_line("sandbox", "started");
        let (runtime, name) = (self.runtime, &self.name);
        let estimate = runtime.estimate_images(name, true).await?;
        let images = dumps.make_dir(estimate.bytes).await?;
        runtime.checkpoint(name, &images.path()).await?;
        print_line("sandbox", "dumped");
        runtime.destroy(name).await?;
        let spec = SandboxSpec::default();
        (runtime.restore(name, &spec, &self.layers, &images.path())).await?;
        let ended = self.end_process().await;
        ended.context("a restored process does not go on")?;
        print_line("sandbox", "restored, and its process went on");
        Ok(())
    }

    async fn start_sandbox(&self, inspector: Option<&Inspector>) -> Result<()> {
        let (runtime, name, spec) = (self.runtime, &self.name, SandboxSpec::default());
        let created = runtime.create(name, &spec, &self.layers, &KEY).await?;
        if let Some(inspector) = inspector {
            // The first sandbox attaches the probes, which the kernel can refuse too.
            let slot = inspector.register(&Target {
                pid_ns_inode: created.pid_ns_inode,
                upper_dir: self.layers.upper.clone(),
            });
            inspector.unregister(slot.map_err(|e| HostError::failed(chain(&e)))?);
        }
        runtime.start(name).await?;
        let job = JobRequest {
            job: "check".into(),
            argv: vec![PROGRAM.into()],
            stdin: true,
            ..JobRequest::default()
        };
        runtime.connect(name, &KEY).await?.spawn(job).await?;
        Ok(())
    }

    async fn end_process(&self) -> Result<()> {
        let init = self.runtime.connect(&self.name, &KEY).await?;
        init.send_input("check", 0, &[], true).await?;
        match init.attach("check", 0, 0).await?.wait(0).await?.status {
            ExitStatus::Code(EXIT_AT_END_OF_INPUT) => Ok(()),
            other => Err(HostError::failed(format!("it ended with {other:?}"))),
        }
    }
}
