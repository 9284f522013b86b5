//! Dumps the processes of a frozen sandbox with CRIU, for [`crate::Runtime::checkpoint`].

use super::criu::{CriuTarget, explain_command, write_criu_config};
use super::criu_freezer::CriuFreezer;
use super::criu_log::{DumpObstacle, read_obstacle};
use super::frozen_sandbox::FrozenSandbox;
use super::mapped_images::give_images_to;
use super::survey::Survey;
use super::{cgroup_sets, dev_tty, link_remaps, names_aside, open_files, record_locks, tcp, vfork};
use crate::container::cgroup::Cgroups;
use crate::container::runc::{Cover, CriuRun};
use crate::error::{Context, Result, SandboxError, blocking};
use crate::mount_table::recreate_dir;
use crate::processes::{find_field, list_threads, read_lossy};
use std::io;
use std::path::Path;
use std::time::Duration;

/// Dumps all processes into `target.images`. A user's file that has a name which CRIU needs gets
/// another name meanwhile.
pub(crate) async fn dump_processes(target: &CriuTarget) -> Result<()> {
    let dumped = dump_with_retries(target).await;
    names_aside::move_names_back(&target.bundle).await?;
    dumped
}

/// Puts right what a daemon that died during a dump has left in a frozen sandbox.
pub(crate) async fn undo_interrupted_dump(
    bundle: &Path,
    cgroups: &Cgroups,
    cgroup: &str,
) -> Result<()> {
    names_aside::move_names_back(&bundle.join(WORK_DIR)).await?;
    names_aside::move_names_back(bundle).await?;
    let read_sandbox =
        || FrozenSandbox::read(&cgroups.list_processes(cgroup).map_err(io::Error::other)?);
    tcp::reset_interrupted(bundle, read_sandbox)
        .context(|| "cannot reset the connections of an interrupted dump".into())
}

/// CRIU's work directory in the bundle. It also has the note of sockets that are renamed.
const WORK_DIR: &str = "dump";
/// Limit of retries after a signal interrupted a dump.
const MAX_INTERRUPTIONS: usize = 3;
/// Limit of retries after descriptors of `/dev/tty` were replaced. Processes may open new ones.
const MAX_TTY_REPLACEMENTS: usize = 2;
/// The time between two checks that the sandbox still has processes during a dump.
const DEATH_POLL: Duration = Duration::from_millis(100);

/// Retries a dump that fails because of a signal, a descriptor of `/dev/tty`, or a user's file with
/// a name that CRIU needs.
async fn dump_with_retries(target: &CriuTarget) -> Result<()> {
    let (mut interruptions, mut tty_replacements) = (0, 0);
    loop {
        let dumped = run_dump(target).await;
        let Err(SandboxError::Dump { .. }) = &dumped else {
            return dumped;
        };
        let obstacle = read_obstacle(&target.bundle.join(WORK_DIR).join("dump.log"));
        if obstacle == Some(DumpObstacle::Signal) && interruptions < MAX_INTERRUPTIONS {
            interruptions += 1;
            tracing::info!("a signal interrupted CRIU, dumping again");
            recreate_dir(&target.images)?;
            freeze_again(target).await?;
            continue;
        }
        if obstacle == Some(DumpObstacle::DevTty) && tty_replacements < MAX_TTY_REPLACEMENTS {
            tty_replacements += 1;
            tracing::info!("CRIU refused /dev/tty, replacing its descriptors and dumping again");
            recreate_dir(&target.images)?;
            replace_dev_tty(target).await?;
            continue;
        }
        let Some(DumpObstacle::LinkNameTaken(deleted)) = obstacle else {
            return dumped;
        };
        let pids = target.cgroups.list_processes(&target.record.cgroup)?;
        let root = &target.record.layers.merged;
        let conflicts = names_aside::find_conflicts(&deleted, root, &pids)?;
        if conflicts.is_empty() {
            return dumped;
        }
        names_aside::move_names_aside(&target.bundle, conflicts).await?;
        recreate_dir(&target.images)?;
    }
}

/// Thaws the cgroup and freezes it anew, because CRIU let its processes go after a failed dump.
async fn freeze_again(target: &CriuTarget) -> Result<()> {
    let target = target.clone();
    blocking(move || {
        let cgroup = &target.record.cgroup;
        target.cgroups.set_frozen(cgroup, false)?;
        vfork::freeze_for_dump(&target.cgroups, cgroup)
    })
    .await
}

/// Replaces the descriptors of `/dev/tty` after a failed dump, and freezes for the next one.
async fn replace_dev_tty(target: &CriuTarget) -> Result<()> {
    freeze_again(target).await?;
    let (cgroups, cgroup) = (target.cgroups.clone(), target.record.cgroup.clone());
    let replaced = blocking(move || {
        vfork::refuse_waiting_thread(&cgroups.list_processes(&cgroup)?)?;
        dev_tty::replace_descriptors(&cgroups, &cgroup)
    });
    // Not an error of its own: the next dump tells whether a descriptor is still in the way.
    if let Err(e) = replaced.await {
        tracing::warn!(error = ?e, "cannot replace descriptors of /dev/tty");
    }
    freeze_again(target).await
}

async fn run_dump(target: &CriuTarget) -> Result<()> {
    let work = target.bundle.join(WORK_DIR);
    names_aside::move_names_back(&work).await?;
    recreate_dir(&work)?;
    let owned_target = target.clone();
    // The freezer serves CRIU the list of threads until it is dropped.
    let (survey, _freezer) = blocking(move || prepare_dump(&owned_target)).await?;
    let dumped = match names_aside::move_names(&work, survey.renames().to_vec()).await {
        Ok(()) => run_criu(target, &work, survey.covers()).await,
        failed => failed,
    };
    names_aside::move_names_back(&work).await?;
    let (layers, images) = (target.record.layers.clone(), target.images.clone());
    blocking(move || {
        dumped?;
        cgroup_sets::remove_cgroups(&images)?;
        // No id range may get into a checkpoint.
        give_images_to(&images, 0)?;
        link_remaps::save(&layers, &images)?;
        survey.finish()
    })
    .await
}

async fn run_criu(target: &CriuTarget, work: &Path, covers: &[Cover]) -> Result<()> {
    let record = &target.record;
    let criu = CriuRun {
        images: &target.images,
        work,
        time_limit: record.criu_timeout,
    };
    let dumped = tokio::select! {
        dumped = target.runc.checkpoint(record, &target.bundle, criu, covers) => dumped,
        () = wait_for_death(target) => {
            return Err(SandboxError::Dump {
                reason: "its processes were killed meanwhile".into(),
                log: String::new(),
            });
        }
    };
    if let Err(e) = dumped {
        let failure = explain_command(e, &work.join("dump.log"))?;
        return Err(SandboxError::Dump {
            reason: failure.reason,
            log: failure.log,
        });
    }
    Ok(())
}

/// Waits until a sandbox has no process left. If its processes are killed during a dump, they
/// and CRIU would wait for each other for ever.
async fn wait_for_death(target: &CriuTarget) {
    let is_dead = || target.cgroups.is_empty(&target.record.cgroup);
    while !is_dead() {
        tokio::time::sleep(DEATH_POLL).await;
    }
}

/// Refuses processes that cannot be dumped, saves what CRIU would lose, and configures CRIU.
/// Returns no freezer if CRIU can use the real freezer cgroup.
fn prepare_dump(target: &CriuTarget) -> Result<(Survey, Option<CriuFreezer>)> {
    let pids = target.cgroups.list_processes(&target.record.cgroup)?;
    vfork::refuse_waiting_thread(&pids)?;
    list_threads(&pids)
        .into_iter()
        .try_for_each(refuse_traced_thread)?;
    record_locks::save(&record_locks::list(&pids), &target.images)?;
    open_files::save(&pids, &target.images)?;
    let survey = Survey::take(target, &pids, &target.bundle.join(WORK_DIR))?;
    let freezer = match target.cgroups.v1_freezer_dir(&target.record.cgroup) {
        Some(cgroup) => CriuFreezer::start(&cgroup, target.bundle.join("criu-freezer"))?,
        None => None,
    };
    write_dump_config(target, &survey, freezer.as_ref())?;
    Ok((survey, freezer))
}

fn write_dump_config(
    target: &CriuTarget,
    survey: &Survey,
    freezer: Option<&CriuFreezer>,
) -> Result<()> {
    let layers = &target.record.layers;
    let mut config = survey.config.clone();
    let script = target.bundle.join("at-dump.sh");
    link_remaps::write_dump_script(&script, layers, &target.images)?;
    config.push_str(&format!("action-script {}\n", script.display()));
    if let Some(freezer) = freezer {
        config.push_str(&freezer.config_line());
    }
    write_criu_config(&target.bundle, &config)?;
    Ok(())
}

/// Refuses a thread under a debugger. CRIU cannot seize it, and would retry for ten seconds while
/// the sandbox is frozen.
fn refuse_traced_thread(tid: i32) -> Result<()> {
    let status = read_lossy(format!("/proc/{tid}/status")).unwrap_or_default();
    let Some(tracer) = find_tracer(&status) else {
        return Ok(());
    };
    let comm = read_lossy(format!("/proc/{tracer}/comm")).unwrap_or_default();
    Err(SandboxError::Dump {
        reason: format!(
            "process {:?} with host pid {tid} is traced by {:?} with host pid {tracer}; \
             detach the debugger first",
            find_field(&status, "Name:").unwrap_or_default(),
            comm.trim(),
        ),
        log: String::new(),
    })
}

fn find_tracer(status: &str) -> Option<&str> {
    find_field(status, "TracerPid:").filter(|pid| *pid != "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_traced_thread_has_a_tracer() {
        assert_eq!(find_tracer("Name:\tsh\nTracerPid:\t0\n"), None);
        assert_eq!(find_tracer("Name:\tsh\nTracerPid:\t71\n"), Some("71"));
    }
}
