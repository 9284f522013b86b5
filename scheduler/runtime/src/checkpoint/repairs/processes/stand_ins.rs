//! Carries out a plan of `sessions`: adds stand-ins to the images, and ends them after the
//! restore.
//!
//! A stand-in is a copy of init without descriptors. It never runs. `survey` and `apply` call
//! this.

use super::sessions::{self, Member, Plan, StandIn, Tree};
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, INIT_PID};
use crate::checkpoint::images::edits::tree::{GROUP, NAME as TREE, PARENT, PID, SESSION, THREADS};
use crate::checkpoint::images::edits::{Edit, Images, core, remap};
use crate::checkpoint::images::format::Message;
use crate::processes::{find_field, list_threads, read_lossy};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Tags of the part of a core image that is for the whole process.
const STATE: u32 = 1;
const IS_SUBREAPER: u32 = 18;
const STATE_ZOMBIE: u64 = 2;
/// The tags of a process's ids for memory, descriptors, directories and signal handlers.
const OBJECT_IDS: [u32; 4] = [1, 2, 3, 4];
/// Above the ids that CRIU gives to such objects.
const FIRST_FREE_ID: u64 = 1 << 30;
const SIGCHLD_MASK: u64 = 1 << (libc::SIGCHLD - 1);

/// The processes of a dump with the plan for their restore.
#[derive(Default)]
pub(crate) struct PlannedTree {
    tree: Tree,
    plan: Plan,
    /// The children of stand-ins that ask for a signal at the death of their parent.
    signalled: BTreeSet<i32>,
}

/// Reads the ids of the threads of each process, its own included.
pub(crate) fn read_threads(images: &Images) -> io::Result<BTreeMap<i32, BTreeSet<i32>>> {
    let entries = images.read(TREE)?.entries.into_iter();
    let threads = |entry: &Message| entry.numbers(THREADS).map(|tid| tid as i32).collect();
    let all = entries.map(|entry| (entry.number(PID) as i32, threads(&entry)));
    Ok(all.collect())
}

impl PlannedTree {
    /// Fails if the processes cannot get their parents, sessions and groups back.
    pub(crate) fn read(images: &Images) -> io::Result<Self> {
        let (mut tree, mut taken) = (Tree::new(), BTreeSet::new());
        for entry in images.read(TREE)?.entries {
            let id = |tag| entry.number(tag) as i32;
            let core = images.read_entry(&core::name(id(PID)))?;
            let process = core.message(core::PROCESS)?;
            let member = Member {
                parent: id(PARENT),
                group: id(GROUP),
                session: id(SESSION),
                is_subreaper: process.number(IS_SUBREAPER) != 0,
                is_zombie: process.number(STATE) == STATE_ZOMBIE,
            };
            tree.insert(id(PID), member);
            taken.extend(entry.numbers(THREADS).map(|tid| tid as i32));
        }
        let remaps = images.read_remaps()?.into_iter();
        let ended = remaps.filter(|entry| entry.number(remap::KIND) == remap::KIND_PROC);
        taken.extend(ended.map(|entry| entry.number(remap::TARGET) as i32));
        let plan = sessions::plan(&tree, &taken).map_err(io::Error::other)?;
        let (threads, mut signalled) = (read_threads(images)?, BTreeSet::new());
        for pid in plan
            .stand_ins
            .iter()
            .flat_map(|stand_in| &stand_in.children)
        {
            for tid in &threads[pid] {
                let thread = images
                    .read_entry(&core::name(*tid))?
                    .message(core::THREAD)?;
                signalled.extend((thread.number(core::DEATH_SIGNAL) != 0).then_some(*pid));
            }
        }
        Ok(Self {
            tree,
            plan,
            signalled,
        })
    }

    pub(crate) fn needs_repair(&self) -> bool {
        self.plan != Plan::default()
    }

    pub(crate) fn edit_images(&self, images: &mut Images) -> io::Result<()> {
        if !self.needs_repair() {
            return Ok(());
        }
        let mut image = images.read(TREE)?;
        for stand_in in &self.plan.stand_ins {
            let (pid, session) = (stand_in.pid as u64, stand_in.session as u64);
            let fields = [
                (PID, pid),
                (GROUP, session),
                (SESSION, session),
                (THREADS, pid),
            ];
            image.entries.push(Message::from_numbers(&fields));
            for kind in ["core", "mm", "pagemap", "fs"] {
                let of_init = Edit::CopyOf(format!("{kind}-{INIT_PID}.img"));
                images.insert(format!("{kind}-{pid}.img"), of_init);
            }
            add_object_ids(images, stand_in.pid)?;
            // A zombie has no ids, but CRIU compares those of every parent with its child's.
            if self.tree.get(&stand_in.parent).is_some_and(|m| m.is_zombie) {
                add_object_ids(images, stand_in.parent)?;
            }
        }
        let parents = self.plan.list_parents(&self.tree);
        for entry in &mut image.entries {
            let pid = entry.number(PID) as i32;
            entry.set_number(PARENT, parents[&pid] as u64);
            if self.plan.founders.contains(&pid) {
                entry.set_number(GROUP, pid as u64);
            }
        }
        let depths = self.plan.measure_depths(&self.tree);
        let depth = |entry: &Message| depths.get(&(entry.number(PID) as i32));
        image.entries.sort_by_key(depth);
        images.insert(TREE.into(), Edit::Content(image));
        Ok(())
    }

    /// Ends the stand-ins, moves the founders of groups, and compares the result with the dump.
    pub(crate) fn repair(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &mut StoppedThreads,
    ) -> io::Result<()> {
        if !self.needs_repair() {
            return Ok(());
        }
        for pid in &self.plan.founders {
            let arguments = [0, self.tree[pid].group.into()];
            stopped.call(sandbox.find_host_pid(*pid)?, libc::SYS_setpgid, &arguments)?;
        }
        for stand_in in &self.plan.stand_ins {
            self.end_stand_in(stand_in, sandbox, stopped)?;
        }
        for (pid, member) in self.living().filter(|(pid, _)| **pid != INIT_PID) {
            let parent = read_parent(sandbox.find_host_pid(*pid)?)?;
            if parent != sandbox.find_host_pid(member.parent)? {
                let process = sandbox.describe_process(*pid);
                let text = format!("{process} did not get its parent back");
                return Err(io::Error::other(text));
            }
        }
        Ok(())
    }

    fn living(&self) -> impl Iterator<Item = (&i32, &Member)> {
        self.tree.iter().filter(|(_, member)| !member.is_zombie)
    }

    /// Ends a stand-in so that the right process adopts its children and no process notices.
    fn end_stand_in(
        &self,
        stand_in: &StandIn,
        sandbox: &FrozenSandbox,
        stopped: &mut StoppedThreads,
    ) -> io::Result<()> {
        let own = sandbox.find_host_pid(stand_in.pid)?;
        let (reaper, adopter) = (read_parent(own)?, sandbox.find_host_pid(stand_in.adopter)?);
        let mut undisturbed = BTreeSet::from([reaper, adopter]);
        undisturbed.retain(|pid| !has_pending_sigchld(*pid));
        let mut settings = self.list_subreaper_settings(stand_in, sandbox)?;
        // No needless calls: a stopped child would enter its stop, and get SIGHUP as an orphan.
        let children = stand_in
            .children
            .iter()
            .filter(|pid| self.signalled.contains(pid));
        let children: Vec<i32> = children
            .filter_map(|pid| sandbox.pids.get(pid))
            .copied()
            .collect();
        settings.extend(list_death_signals(&children, stopped)?);
        with_settings(&settings, stopped, |stopped| stopped.kill(own))?;
        let arguments = [stand_in.pid.into(), 0, libc::WNOHANG.into(), 0];
        match stopped.call(reaper, libc::SYS_wait4, &arguments) {
            Ok(0) => return Err(io::Error::other("a stand-in did not end")),
            // A parent that ignores SIGCHLD has no zombies.
            Err(e) if e.raw_os_error() != Some(libc::ECHILD) => return Err(e),
            _ => {}
        }
        undisturbed.retain(|pid| has_pending_sigchld(*pid));
        for pid in undisturbed {
            // A set of signals, then a time limit of zero.
            let (mut memory, at) = ([SIGCHLD_MASK as i64, 0, 0], stopped.find_scratch(pid)?);
            let arguments = [at, 0, at + 8, 8];
            stopped.call_with(pid, libc::SYS_rt_sigtimedwait, &arguments, &mut memory)?;
        }
        Ok(())
    }

    /// Lists the changes that make the adopter the nearest subreaper above a stand-in.
    fn list_subreaper_settings(
        &self,
        stand_in: &StandIn,
        sandbox: &FrozenSandbox,
    ) -> io::Result<Vec<Setting>> {
        let living = self.living().filter(|(pid, _)| **pid != INIT_PID);
        let by_host_pid: BTreeMap<i32, &Member> = living
            .map(|(pid, member)| Ok((sandbox.find_host_pid(*pid)?, member)))
            .collect::<io::Result<_>>()?;
        let adopter = sandbox.find_host_pid(stand_in.adopter)?;
        let init = sandbox.find_host_pid(INIT_PID)?;
        let (mut settings, mut above) = (Vec::new(), sandbox.find_host_pid(stand_in.pid)?);
        while above != adopter && above != init {
            above = read_parent(above)?;
            if let Some(member) = by_host_pid.get(&above)
                && member.is_subreaper != (above == adopter)
            {
                settings.push(Setting {
                    thread: above,
                    option: libc::PR_SET_CHILD_SUBREAPER,
                    own: member.is_subreaper.into(),
                    meanwhile: (above == adopter).into(),
                });
            }
        }
        Ok(settings)
    }
}

/// An option of `prctl` that has another value while a stand-in or a main thread ends.
pub(crate) struct Setting {
    /// The host's id of the thread.
    thread: i32,
    option: i32,
    own: i64,
    meanwhile: i64,
}

pub(crate) fn with_settings(
    settings: &[Setting],
    stopped: &mut StoppedThreads,
    work: impl FnOnce(&mut StoppedThreads) -> io::Result<()>,
) -> io::Result<()> {
    let set = |stopped: &StoppedThreads, setting: &Setting, value| {
        let arguments = [setting.option.into(), value];
        stopped
            .call(setting.thread, libc::SYS_prctl, &arguments)
            .map(drop)
    };
    settings
        .iter()
        .try_for_each(|s| set(stopped, s, s.meanwhile))?;
    work(stopped)?;
    settings.iter().try_for_each(|s| set(stopped, s, s.own))
}

/// Lists the settings that switch off the signals which processes get at their parent's death.
pub(crate) fn list_death_signals(
    host_pids: &[i32],
    stopped: &StoppedThreads,
) -> io::Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for thread in list_threads(host_pids) {
        let mut signal = [0];
        let arguments = [libc::PR_GET_PDEATHSIG.into(), stopped.find_scratch(thread)?];
        stopped.call_with(thread, libc::SYS_prctl, &arguments, &mut signal)?;
        settings.extend((signal[0] != 0).then_some(Setting {
            thread,
            option: libc::PR_SET_PDEATHSIG,
            own: signal[0],
            meanwhile: 0,
        }));
    }
    Ok(settings)
}

/// Gives a process the namespaces of init, and kernel objects that it shares with no other.
fn add_object_ids(images: &mut Images, pid: i32) -> io::Result<()> {
    let mut image = images.read(&format!("ids-{INIT_PID}.img"))?;
    for entry in &mut image.entries {
        for tag in OBJECT_IDS {
            entry.set_number(tag, FIRST_FREE_ID + pid as u64);
        }
    }
    images.insert(format!("ids-{pid}.img"), Edit::Content(image));
    Ok(())
}

fn read_status_field(host_pid: i32, field: &str) -> Option<String> {
    let status = read_lossy(format!("/proc/{host_pid}/status"))?;
    find_field(&status, field).map(str::to_owned)
}

fn read_parent(host_pid: i32) -> io::Result<i32> {
    let parent = read_status_field(host_pid, "PPid:").and_then(|pid| pid.parse().ok());
    parent.ok_or_else(|| io::Error::other(format!("the process with host pid {host_pid} ended")))
}

fn has_pending_sigchld(host_pid: i32) -> bool {
    let pending = read_status_field(host_pid, "ShdPnd:").unwrap_or_default();
    u64::from_str_radix(&pending, 16).is_ok_and(|signals| signals & SIGCHLD_MASK != 0)
}
