//! Dumps the processes of a frozen sandbox with CRIU, for [`crate::Containers::checkpoint`].

use tidepool_basics::tasks;

use super::criu::external_mounts::ContainerMounts;
use super::criu::freezer::CriuFreezer;
use super::criu::log::{CriuFailure, DumpObstacle, read_obstacle};
use super::criu::rpc::{CriuOptions, Notification, Operation, Watch, WorkerKind, encode_path};
use super::criu::target::{CriuTarget, explain_command};
use super::criu::tmpfs_archives::TmpfsArchives;
use super::frozen::sandbox::{FrozenSandbox, INIT_PID};
use super::frozen::sockets::run_on_own_thread;
use super::images::cgroup_sets;
use super::images::mapped::give_images_to;
use super::memory::lazy::{ServedMemory, wait_for_held_processes};
use super::memory::{DumpedPages, Reuse};
use super::repairs::files::{dev_tty, link_remaps, names_aside, open_files, record_locks};
use super::repairs::processes::{calls, vfork};
use super::repairs::sockets::tcp;
use super::repairs::sockets::unix_sockets::find_outside_connection;
use super::repairs::survey::{Survey, refuse, with_stopped_threads};
use crate::error::{Context, Result, SandboxError, blocking};
use crate::mount_table::recreate_dir;
use crate::processes::{find_field, find_tracer, list_threads, read_lossy};
use crate::resources::cgroup::Cgroups;
use crate::root::stage::Stage;
use crate::shortcuts::Shortcut;
use crate::userfault::PAGE;
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Dumps all processes into `target.images`. A user's file that has a name which CRIU needs gets
/// another name meanwhile.
pub(crate) async fn dump_processes(target: &CriuTarget, reuse: Reuse) -> Result<DumpedPages> {
    let dumped = dump_with_retries(target, reuse).await;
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
const LOG: &str = "dump.log";
/// A file in the work directory that tells the plugin to leave the private pages to the host.
const LEAVE_PAGES: &str = "leave-pages";
/// The standard streams of init, without which the OCI runtime does not restore.
const DESCRIPTORS: (&str, &str) = (
    "descriptors.json",
    r#"["/dev/null","/dev/null","/dev/null"]"#,
);

/// Retries a dump that fails because of a signal, a descriptor of `/dev/tty`, or a user's file with
/// a name that CRIU needs.
async fn dump_with_retries(target: &CriuTarget, reuse: Reuse) -> Result<DumpedPages> {
    let (mut interruptions, mut tty_replacements) = (0, 0);
    loop {
        let dumped = run_dump(target, reuse).await;
        let Err(SandboxError::Dump { .. }) = &dumped else {
            return dumped;
        };
        let obstacle = read_obstacle(&target.bundle.join(WORK_DIR).join(LOG));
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
        calls::thaw_sandbox(&target.cgroups, cgroup)?;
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

async fn run_dump(target: &CriuTarget, reuse: Reuse) -> Result<DumpedPages> {
    let work = target.bundle.join(WORK_DIR);
    names_aside::move_names_back(&work).await?;
    let owned = target.clone();
    // The freezer serves CRIU the list of threads until it is dropped.
    let (survey, freezer) = blocking(move || prepare_dump(&owned)).await?;
    let owned = target.clone();
    let served = blocking(move || ServedMemory::list(&owned)).await?;
    // Without marks to keep and pages to leave out, CRIU's own copy is as good as the host's.
    let reads_pages = target.shortcuts.is_on(Shortcut::WriteTracking)
        || !served.listed.is_empty()
        || (reuse != Reuse::Nothing && rustix::param::page_size() as u64 == PAGE);
    if reads_pages {
        let flag = work.join(LEAVE_PAGES);
        File::create(&flag).context(|| format!("cannot create {}", flag.display()))?;
    }
    let moved = names_aside::move_names(&work, survey.renames().to_vec()).await;
    let owned = target.clone();
    let run = blocking(move || {
        let dumped = moved.and_then(|()| run_criu(&owned, &survey, freezer.as_ref()));
        Ok((survey, dumped))
    });
    let ran = run.await;
    names_aside::move_names_back(&work).await?;
    let ((survey, dumped), target) = (ran?, target.clone());
    blocking(move || {
        dumped?;
        let images = &target.images;
        cgroup_sets::remove_cgroups(images)?;
        // No id range may get into a checkpoint.
        give_images_to(images, 0)?;
        link_remaps::save(&target.record.layers, images)?;
        let pids = survey.sandbox().pids.clone();
        survey.finish()?;
        // CRIU has only asked for the freeze.
        target.cgroups.set_frozen(&target.record.cgroup, true)?;
        let mut pages = DumpedPages::whole();
        if reads_pages {
            let known = served.take_pages(&target)?;
            let read = (target.memory).complete_images(&target, &pids, &known, reuse);
            pages = read.map_err(refuse)?;
            served.release_complete(&target)?;
        } else {
            target.memory.forget(&target.record.name);
        }
        // After the pages: this changes memory, and the images have the registers from before.
        continue_dumped_calls(&target).map_err(refuse)?;
        Ok(pages)
    })
    .await
}

/// Lets the calls go on that CRIU has interrupted, and saves them for a restore.
fn continue_dumped_calls(target: &CriuTarget) -> io::Result<()> {
    let cgroup = &target.record.cgroup;
    let pids = target
        .cgroups
        .list_processes(cgroup)
        .map_err(io::Error::other)?;
    if pids.len() == 1 {
        return calls::save(&calls::StoppedCalls::of_rest(), &target.images);
    }
    run_on_own_thread(|| {
        with_stopped_threads(target, |stopped| {
            calls::save(
                &calls::continue_calls(cgroup, stopped, &pids, None),
                &target.images,
            )
        })
    })
}

#[tracing::instrument(name = "criu", level = "debug", skip_all)]
fn run_criu(target: &CriuTarget, survey: &Survey, freezer: Option<&CriuFreezer>) -> Result<()> {
    let (record, work) = (&target.record, target.bundle.join(WORK_DIR));
    let cannot_prepare = || format!("cannot prepare a dump in {}", work.display());
    let init_pid = survey.sandbox().find_host_pid(INIT_PID);
    let init_pid = init_pid.context(cannot_prepare)?;
    let mounts = ContainerMounts::read(&target.bundle)?;
    let archives = (target.shortcuts.is_on(Shortcut::TmpfsArchives))
        .then(|| TmpfsArchives::plan(&mounts, init_pid, record.ids))
        .flatten();
    let mut external = mounts.list_external(&survey.sandbox().root, survey.list_volume_points());
    external.extend(archives.iter().flat_map(TmpfsArchives::list_external));
    fs::write(target.images.join(DESCRIPTORS.0), DESCRIPTORS.1).context(cannot_prepare)?;
    let config = work.join("criu.conf");
    let lines = survey.config.clone() + &freezer.map(CriuFreezer::config_line).unwrap_or_default();
    if !lines.is_empty() {
        fs::write(&config, &lines).context(cannot_prepare)?;
    }
    let images_dir = File::open(&target.images).context(cannot_prepare)?;
    let work_dir = File::open(&work).context(cannot_prepare)?;
    let options = CriuOptions {
        pid: Some(init_pid),
        leave_running: Some(true),
        root: Some(encode_path(&Stage(&record.stage).root())),
        ext_mnt: external,
        freeze_cgroup: Some(encode_path(&target.cgroups.freezer_dir(&record.cgroup)?)),
        config_file: (!lines.is_empty()).then(|| encode_path(&config)),
        ..CriuOptions::new(&images_dir, &work_dir, LOG)
    };
    let mut notify = |stage: &Notification| match stage.script() {
        "post-dump" => keep_temporary_files(target, archives.as_ref()),
        _ => Ok(()),
    };
    ask_worker(target, survey, options, &mut notify).map_err(|error| {
        match explain_command(error, &work.join(LOG)) {
            Ok(CriuFailure {
                mut reason,
                log,
                has_outside_socket,
            }) => {
                // CRIU finds these only after all processes, and names none.
                if has_outside_socket && let Some(pid) = find_outside_connection(survey.sandbox()) {
                    reason += &format!(", in {}", survey.sandbox().describe_process(pid));
                }
                SandboxError::Dump { reason, log }
            }
            Err(other) => other,
        }
    })
}

fn ask_worker(
    target: &CriuTarget,
    survey: &Survey,
    options: CriuOptions,
    notify: &mut dyn FnMut(&Notification) -> Result<()>,
) -> Result<()> {
    let (record, covers) = (&target.record, survey.covers());
    let waiting = target.waiting_workers.take(record);
    let mut worker = match waiting.filter(|_| covers.is_empty()) {
        Some(worker) => worker,
        None => (target.criu).start_worker(record, &target.bundle, WorkerKind::Dump(covers))?,
    };
    let watch = Watch {
        time_limit: record.criu_timeout,
        // If processes are killed during a dump, they and CRIU would wait for each other for ever.
        is_hopeless: &|| target.cgroups.has_ended(&record.cgroup),
    };
    worker.run(Operation::Dump, options, watch, notify)?;
    // The sandbox need not wait for the worker's end.
    tasks::spawn_blocking(move || drop(worker));
    Ok(())
}

/// Saves the files that CRIU has given temporary names, before it removes these.
fn keep_temporary_files(target: &CriuTarget, archives: Option<&TmpfsArchives>) -> Result<()> {
    link_remaps::keep(&target.record.layers, &target.images)?;
    let written = archives.map_or(Ok(()), |archives| archives.write(&target.images));
    written.map_err(|e| SandboxError::Dump {
        reason: format!("cannot pack a memory file system: {e}"),
        log: String::new(),
    })
}

/// Refuses processes that cannot be dumped, and saves what CRIU would lose.
/// Returns no freezer if CRIU can use the real freezer cgroup.
#[tracing::instrument(name = "survey", level = "debug", skip_all)]
fn prepare_dump(target: &CriuTarget) -> Result<(Survey, Option<CriuFreezer>)> {
    recreate_dir(&target.bundle.join(WORK_DIR))?;
    wait_for_held_processes(target);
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
    Ok((survey, freezer))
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
