//! Prepares the container runtime and the inspector, for the daemon's start and for `check.rs`.

use std::path::PathBuf;
use std::sync::Arc;

use tidepool_inspector::{Inspector, InspectorOptions, ProbeSet};
use tidepool_proto::ErrorKind;
use tidepool_runtime::{Capabilities, Containers, Resources, RuntimeConfig, Shortcut, Shortcuts};

use crate::config::Config;
use crate::error::{HostError, Result, chain};
use crate::state::limits::Limits;
use crate::state::state_dir::StateDir;

/// Prepares the container runtime, and ends the operations that an earlier daemon left unfinished.
pub async fn start_runtime(
    config: &Config,
    state: &StateDir,
    limits: &Limits,
    cgroup_parent: String,
    warnings: &mut Vec<String>,
) -> Result<Containers> {
    let wanted = RuntimeConfig {
        cgroup_parent,
        total_limits: Some(limits.total),
        ..runtime_config(config, state.run(), state.root().join("runtime"))
    };
    let criu = wanted.criu.clone();
    let runtime = open_runtime(wanted).await;
    let runtime =
        runtime.map_err(|e| HostError::from(e).context("preparing the container runtime"))?;
    runtime.finish_interrupted().await?;
    for shortcut in [Shortcut::SpareContainers, Shortcut::ReadyInstances] {
        runtime.resources().shortcuts().prove(shortcut, || Ok(()));
    }
    let found = runtime.capabilities();
    check_runc(found, warnings);
    if let Err(why) = &found.criu {
        warnings.push(format!(
            "turns that leave processes behind cannot be checkpointed: {}: {why}",
            criu.display()
        ));
    }
    Ok(runtime)
}

pub(super) async fn open_runtime(config: RuntimeConfig) -> tidepool_runtime::Result<Containers> {
    Containers::new(Resources::open(config).await?).await
}

pub(super) fn runtime_config(config: &Config, run: PathBuf, kept: PathBuf) -> RuntimeConfig {
    let mut runtime = RuntimeConfig::new(run, kept);
    runtime.shortcuts = Shortcuts::without(&config.without_shortcut);
    runtime.link_range = config.network_range;
    runtime.private_ranges.clone_from(&config.private_range);
    if let Some(runc) = &config.runc {
        runtime.runc.clone_from(runc);
    }
    if let Some(criu) = &config.criu {
        runtime.criu.clone_from(criu);
    }
    runtime
}

/// Warns of an OCI runtime with known security holes.
pub(super) fn check_runc(found: &Capabilities, warnings: &mut Vec<String>) {
    if !found.is_runc_safe() {
        warnings.push(format!(
            "a sandbox can break out of runc {}: install 1.2.8, 1.3.3, 1.4.0 or newer, \
             or a newer package of Tidepool",
            found.runc
        ));
    }
}

/// Loads the probe set of the options, or the best one that this kernel allows.
pub fn load_inspector(config: &Config, warnings: &mut Vec<String>) -> Result<Arc<Inspector>> {
    let options = InspectorOptions {
        probe_set: config.probes.set(),
        ..InspectorOptions::default()
    };
    let inspector = Inspector::load(&options).map_err(|e| {
        HostError::new(
            ErrorKind::Unavailable,
            format!("loading the probes: {}", chain(&e)),
        )
    })?;
    if let Some(reader) = inspector.wait_reader() {
        tidepool_runtime::use_wait_reader(reader);
    }
    let fallbacks = inspector.fallbacks();
    // The report of a check has them already.
    if !fallbacks.is_empty() && !config.check {
        tracing::info!(
            "probes: {} ({})",
            inspector.probe_set(),
            fallbacks.join("; ")
        );
    }
    if inspector.probes() == ProbeSet::Walk {
        warnings.push(format!(
            "no eBPF probe is in use{}: every turn walks the sandbox's files, \
             and processes that live through a turn are always dumped",
            if fallbacks.is_empty() {
                ""
            } else {
                " since none could be loaded"
            }
        ));
    }
    Ok(Arc::new(inspector))
}

/// Switches the shortcut on if the inspector can watch disks.
pub fn prove_changed_ranges(runtime: &Containers, inspector: &Inspector) {
    let trial = || inspector.check_disk_watch();
    runtime
        .resources()
        .shortcuts()
        .prove(Shortcut::ChangedRanges, trial);
}
