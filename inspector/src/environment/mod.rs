//! Surroundings that the processes of a sandbox can notice, apart from their files and memory.
//! `observation` reads them.
//!
//! A process that does not run can still be changed: another one writes into its pipe, changes its
//! terminal or limits, sends it a signal that it blocks, or connects to its socket. No scheduler
//! counter moves. So every boundary reads this state and compares it with the previous reading.
//!
//! Reading changes nothing: descriptors are duplicated, and contents are only peeked at. State that
//! cannot be read is named in [`Environment::unsure`] and counts as changed.

mod descriptors;
mod entries;
pub(crate) mod ipc;
pub(crate) mod memory_writes;
mod mounts;
mod network;
mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::{io, thread};

use serde::{Deserialize, Serialize};

use self::descriptors::Connections;
use self::entries::{MAX_ENTRIES, process_key, show_difference};
use self::mounts::parse_mounts;
use self::network::{find_outside_connections, read_network};
use self::objects::{ObjectReader, remove_pending_signals};
use crate::processes::procfs::{
    is_process_gone, list_other_threads, open_directory, read_link_at, read_mount_table,
};

/// One reading of a sandbox's surroundings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    /// Mounts of the first process, and of every process in another mount namespace.
    pub mounts: BTreeSet<String>,
    /// Interfaces, addresses and routes. No checkpoint holds them: a restore creates the network
    /// anew.
    pub network: BTreeSet<String>,
    /// Namespaces of the first process, and those of other processes that differ.
    pub namespaces: BTreeSet<String>,
    /// Kernel objects of each process except the first: `process PID ...` and its state.
    /// `observe` adds `memory of process PID` for writes through `/proc/PID/mem`.
    pub objects: BTreeMap<String, String>,
    /// Established connections to other hosts. No checkpoint holds them: a restore closes them.
    pub outside: BTreeSet<String>,
    /// Why the reading is incomplete, if it is.
    pub unsure: Option<String>,
}

/// Processes that have not run since an earlier reading.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestingProcesses<'a> {
    pub(crate) earlier: &'a Environment,
    pub(crate) pids: &'a BTreeSet<u32>,
}

impl RestingProcesses<'_> {
    /// Whether a process is surely still in the namespaces of the first one. It was at the earlier
    /// reading, and a process has to run to enter others.
    fn shares_namespaces(&self, pid: u32, first: &BTreeMap<String, String>) -> bool {
        let own_suffix = format_suffix(pid);
        self.pids.contains(&pid)
            && self.earlier.unsure.is_none()
            && self.earlier.objects.contains_key(&process_key(pid))
            && !self
                .earlier
                .namespaces
                .iter()
                .any(|n| n.ends_with(&own_suffix))
            && first
                .iter()
                .all(|(kind, name)| self.earlier.namespaces.contains(&format_first(kind, name)))
    }
}

impl Environment {
    /// Reads the surroundings of the sandbox whose first process is `init`, with the objects of
    /// `pids`.
    ///
    /// All ids are host process ids. Processes that end during the reading are left out.
    #[must_use]
    pub fn read(init: u32, pids: &BTreeSet<u32>) -> Self {
        match read_mount_table(init) {
            Ok(table) => Self::read_with_mounts(init, pids, &table, None),
            Err(e) => Self::unreadable(&e),
        }
    }

    /// Like [`Self::read`], with the mount table of the first process already read.
    pub(crate) fn read_with_mounts(
        init: u32,
        pids: &BTreeSet<u32>,
        mount_table: &[u8],
        resting: Option<RestingProcesses<'_>>,
    ) -> Self {
        let mut found = Self::default();
        if let Err(e) = found.read_all(init, pids, mount_table, resting) {
            found.unsure = Self::unreadable(&e).unsure;
        }
        found
    }

    pub(crate) fn unreadable(e: &io::Error) -> Self {
        Self {
            unsure: Some(format!("its surroundings cannot be read: {e}")),
            ..Self::default()
        }
    }

    /// Describes each difference from an earlier reading of the same sandbox. An empty list means
    /// that the readings are surely equal.
    ///
    /// Connections to other hosts are left out, since no checkpoint holds them.
    #[must_use]
    pub fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let unsure = self.unsure.iter().chain(&earlier.unsure);
        let mut changes: Vec<String> = unsure.take(1).cloned().collect();
        for (what, now, then) in [
            ("mount", &self.mounts, &earlier.mounts),
            ("network", &self.network, &earlier.network),
            ("namespace", &self.namespaces, &earlier.namespaces),
        ] {
            changes.extend(now.difference(then).map(|e| format!("{what} {e} came")));
            changes.extend(then.difference(now).map(|e| format!("{what} {e} is gone")));
        }
        for (key, state) in &self.objects {
            match earlier.objects.get(key) {
                Some(then) if then == state => {}
                Some(then) => changes.push(format!("{key}: {}", show_difference(state, then))),
                None => changes.push(format!("{key}: {state} (was not there)")),
            }
        }
        let keys = earlier.objects.keys();
        let gone = keys.filter(|key| !self.objects.contains_key(*key));
        changes.extend(gone.map(|key| format!("{key} is gone")));
        changes
    }

    /// Leaves out the signals and descriptors that a server changes by ticking, and that nobody
    /// else can reach without a report of the [`TouchWatch`](crate::TouchWatch).
    pub(crate) fn select_reachable(&self) -> Self {
        const REACHABLE: [&str; 4] = ["socket:", "anon_inode:inotify", "/dev/pt", "/dev/tty"];
        let is_reachable = |key: &str| match key.split_once(" descriptor ") {
            Some((_, descriptor)) => REACHABLE.iter().any(|name| descriptor.contains(name)),
            None => true,
        };
        let mut selected = self.clone();
        selected.objects.retain(|key, _| is_reachable(key));
        selected
            .objects
            .values_mut()
            .for_each(remove_pending_signals);
        selected
    }

    /// How many mount namespaces the processes are in.
    pub(crate) fn count_mount_namespaces(&self) -> usize {
        let mounts = self.namespaces.iter();
        let names = mounts.filter_map(|n| n.strip_prefix("mnt ")?.split(' ').next());
        names.collect::<BTreeSet<_>>().len()
    }

    fn read_all(
        &mut self,
        init: u32,
        pids: &BTreeSet<u32>,
        mount_table: &[u8],
        resting: Option<RestingProcesses<'_>>,
    ) -> io::Result<()> {
        let first = read_namespaces(init)?;
        let named = first.iter().map(|(kind, name)| format_first(kind, name));
        self.namespaces.extend(named);
        self.mounts = parse_mounts(mount_table)?;
        self.network = read_network(init)?;
        let others = Vec::from_iter(pids.iter().copied().filter(|pid| *pid != init));
        let mut connections = Connections::new();
        for part in read_in_parts(&others, |pids| Self::read_processes(pids, &first, resting)) {
            let (found, of_part) = part?;
            self.mounts.extend(found.mounts);
            self.namespaces.extend(found.namespaces);
            self.objects.extend(found.objects);
            connections.extend(of_part);
        }
        self.outside = find_outside_connections(&connections);
        check_count(self.objects.len())
    }

    fn read_processes(
        pids: &[u32],
        first: &BTreeMap<String, String>,
        resting: Option<RestingProcesses<'_>>,
    ) -> io::Result<(Self, Connections)> {
        let (mut found, mut reader) = (Self::default(), ObjectReader::default());
        for pid in pids {
            let known = resting.is_some_and(|r| r.shares_namespaces(*pid, first));
            let namespaces = match known {
                true => Ok(()),
                false => found.add_other_namespaces(*pid, first),
            };
            match namespaces.and_then(|()| reader.add_process(*pid)) {
                Ok(()) => {}
                Err(e) if is_process_gone(&e) => check_ended(*pid)?,
                Err(e) => return Err(e),
            }
            check_count(reader.objects.len())?;
        }
        found.objects = reader.objects;
        Ok((found, reader.connections))
    }

    /// Adds the namespaces of a process that differ from those of the first one.
    fn add_other_namespaces(
        &mut self,
        pid: u32,
        first: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        for (kind, name) in read_namespaces(pid)? {
            if first.get(&kind) == Some(&name) {
                continue;
            }
            if kind == "mnt" {
                let mounts = parse_mounts(&read_mount_table(pid)?)?.into_iter();
                self.mounts.extend(mounts.map(|m| format!("{m} in {name}")));
            }
            self.namespaces
                .insert(format!("{kind} {name}{}", format_suffix(pid)));
        }
        Ok(())
    }
}

/// Shares many processes out to threads. Equal lists give equal parts.
fn read_in_parts<T: Send>(
    pids: &[u32],
    read: impl Fn(&[u32]) -> io::Result<T> + Sync,
) -> Vec<io::Result<T>> {
    const MAX_THREADS: usize = 4;
    const LEAST_PART: usize = 32;
    let mut parts = pids.chunks(pids.len().div_ceil(MAX_THREADS).max(LEAST_PART));
    thread::scope(|scope| {
        let own = parts.next();
        let threads = Vec::from_iter(
            parts.map(|part| thread::Builder::new().spawn_scoped(scope, || read(part))),
        );
        let joined = threads.into_iter().map(|thread| {
            thread?
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        own.map(&read).into_iter().chain(joined).collect()
    })
}

fn check_count(objects: usize) -> io::Result<()> {
    if objects <= MAX_ENTRIES {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "its processes hold more than {MAX_ENTRIES} objects"
    )))
}

/// Fails if a process only looks ended: `/proc` hides its state once its main thread has ended.
fn check_ended(pid: u32) -> io::Result<()> {
    if list_other_threads(pid)?.is_empty() {
        return Ok(());
    }
    let text = format!("process {pid} runs on without its main thread");
    Err(io::Error::other(text))
}

/// Formats the entry of `namespaces` for a namespace of the first process.
fn format_first(kind: &str, name: &str) -> String {
    format!("{kind} {name} of the first process")
}

/// Formats the end of the entries of `namespaces` for another process.
fn format_suffix(pid: u32) -> String {
    format!(" of process {pid}")
}

/// Reads the namespaces of a process by kind, without those that only its children will enter.
fn read_namespaces(pid: u32) -> io::Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    let directory = open_directory(format!("/proc/{pid}/ns"))?;
    for kind in ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"] {
        match read_link_at(&directory, kind) {
            Ok(link) => {
                found.insert(kind.to_owned(), link);
            }
            // This kernel lacks the kind. If the process had ended, the first kind would have
            // failed.
            Err(e) if is_process_gone(&e) && !found.is_empty() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_is_in_one_part() {
        for count in [0, 1, 32, 33, 301] {
            let pids = Vec::from_iter(0..count);
            let parts = read_in_parts(&pids, |part| Ok(part.to_vec()));
            assert_eq!(
                Vec::from_iter(parts.into_iter().flat_map(Result::unwrap)),
                pids
            );
        }
    }

    fn read_own() -> Environment {
        let pid = std::process::id();
        Environment::read(pid, &BTreeSet::from([pid]))
    }

    #[test]
    fn own_mounts_and_interfaces_are_read() {
        let found = read_own();
        assert_eq!(found.unsure, None);
        assert!(
            found.mounts.iter().any(|m| m.starts_with("/ (")),
            "{found:?}"
        );
        assert!(found.network.contains("interface lo"), "{found:?}");
    }

    #[test]
    fn removed_network_is_a_change() {
        let found = read_own();
        let other = Environment {
            network: BTreeSet::new(),
            ..found.clone()
        };
        assert!(!found.changes_since(&other).is_empty());
    }

    #[test]
    fn incomplete_reading_counts_as_changed() {
        let doubtful = Environment {
            unsure: Some("why".into()),
            ..read_own()
        };
        assert_eq!(doubtful.changes_since(&doubtful.clone()), ["why"]);
    }
}
