//! Cgroups of sandboxes, on hosts with version 1, version 2 or both.
//!
//! Freezing writes to the cgroup directly instead of running the OCI runtime: that takes a
//! millisecond, and every turn waits for it.
//!
//! `Resources`, the back ends and `SandboxFreezer` use [`Cgroups`].

use super::cpu_counter::CpuCounter;
use crate::config::TotalLimits;
use crate::error::{Context, Result, SandboxError};
use crate::mount_table::read_mount_table;
use crate::processes::find_field;
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tidepool_scheduler_core::cgroup_mounts::choose_cgroup_mounts;

/// Time limit to freeze, thaw or remove a cgroup. A process deep in the kernel can delay it.
const CHANGE_TIME: Duration = Duration::from_secs(10);

/// The processor time and memory of a sandbox.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    pub cpu_us: u64,
    /// Includes `cache_bytes`.
    pub memory_bytes: u64,
    pub cache_bytes: u64,
    /// The part of `cache_bytes` that has no disk behind it.
    pub shared_bytes: u64,
}

/// The cgroup hierarchies of this host, each by one mount.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cgroups {
    mounts: Vec<PathBuf>,
    /// The mounts of version 1, by each of their options. Those name the controllers.
    v1_by_option: HashMap<String, PathBuf>,
    freezer_v1: Option<PathBuf>,
    v2: Option<PathBuf>,
}

impl Cgroups {
    /// Finds the hierarchies in the mount table.
    pub(crate) fn find() -> Result<Self> {
        Ok(Self::parse(&read_mount_table()?))
    }

    fn parse(table: &[u8]) -> Self {
        let mut found = Self::default();
        for mount in choose_cgroup_mounts(table) {
            let point = mount.path();
            if mount.kind == b"cgroup2" {
                found.v2 = Some(point.clone());
            } else {
                let options = String::from_utf8_lossy(mount.super_options);
                let options = options.split(',').map(|own| (own.into(), point.clone()));
                found.v1_by_option.extend(options);
            }
            found.mounts.push(point);
        }
        found.freezer_v1 = found.v1_by_option.get("freezer").cloned();
        found
    }

    /// Lists the paths that a file of a controller can have, such as `memory.stat`.
    fn list_paths(&self, cgroup: &str, file: &str) -> impl Iterator<Item = PathBuf> {
        let controller = file.split('.').next().unwrap_or(file);
        let mounts = self
            .v1_by_option
            .get(controller)
            .into_iter()
            .chain(&self.v2);
        mounts.map(move |mount| mount.join(cgroup).join(file))
    }

    /// Returns the existing directories of a cgroup, one for each hierarchy.
    pub(crate) fn find_dirs(&self, cgroup: &str) -> Vec<PathBuf> {
        self.mounts
            .iter()
            .map(|m| m.join(cgroup))
            .filter(|d| d.is_dir())
            .collect()
    }

    pub(crate) fn exists(&self, cgroup: &str) -> bool {
        self.mounts.iter().any(|mount| mount.join(cgroup).is_dir())
    }

    fn freezer(&self, cgroup: &str) -> Result<Freezer> {
        if let Some(mount) = &self.freezer_v1 {
            return Ok(Freezer::V1(mount.join(cgroup)));
        }
        match &self.v2 {
            Some(mount) => Ok(Freezer::V2(mount.join(cgroup))),
            None => Err(SandboxError::Io {
                what: "cannot freeze processes".into(),
                source: io::Error::other("mount cgroup version 2 or the version 1 freezer"),
            }),
        }
    }

    /// Returns the directory by which a cgroup is frozen.
    pub(crate) fn freezer_dir(&self, cgroup: &str) -> Result<PathBuf> {
        Ok(self.freezer(cgroup)?.dir().to_owned())
    }

    /// Returns the freezer directory of a cgroup, if version 1 freezes it.
    pub(crate) fn v1_freezer_dir(&self, cgroup: &str) -> Option<PathBuf> {
        self.freezer_v1.as_ref().map(|mount| mount.join(cgroup))
    }

    /// Freezes or thaws a cgroup, and waits for all its processes. A time-out leaves it thawed.
    pub(crate) fn set_frozen(&self, cgroup: &str, frozen: bool) -> Result<()> {
        self.change_freezer(cgroup, frozen, &|| self.request_freeze(cgroup, false))
    }

    /// Freezes a cgroup whose processes run. A freeze that is stuck or times out calls `thaw`.
    pub(crate) fn freeze_running(&self, cgroup: &str, thaw: &dyn Fn() -> Result<()>) -> Result<()> {
        self.change_freezer(cgroup, true, thaw)
    }

    fn change_freezer(
        &self,
        cgroup: &str,
        frozen: bool,
        thaw: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        let freezer = self.freezer(cgroup)?;
        let until = Instant::now() + CHANGE_TIME;
        let mut tries = 0u32;
        freezer.set(frozen)?;
        while freezer.stands_still()? != frozen {
            if Instant::now() > until {
                let _ = thaw();
                return Err(SandboxError::Freeze(cgroup.to_owned()));
            }
            // If a process forks meanwhile, version 1 can stay `FREEZING` for ever. Repeating the
            // request helps, sometimes only after a short change back.
            tries += 1;
            if tries.is_multiple_of(50) && matches!(freezer, Freezer::V1(_)) {
                thaw()?;
            }
            if tries.is_multiple_of(10) {
                freezer.set(frozen)?;
            }
            std::thread::sleep(Duration::from_micros(if tries < 20 { 200 } else { 2000 }));
        }
        Ok(())
    }

    /// Returns whether a freeze was requested. An absent cgroup is not frozen.
    /// In version 1 only a completed freeze counts.
    pub(crate) fn is_frozen(&self, cgroup: &str) -> Result<bool> {
        let freezer = self.freezer(cgroup)?;
        match freezer.is_requested() {
            Err(_) if !freezer.dir().is_dir() => Ok(false),
            requested => requested,
        }
    }

    /// Asks a cgroup to freeze or thaw, without waiting for its processes.
    pub(crate) fn request_freeze(&self, cgroup: &str, frozen: bool) -> Result<()> {
        self.freezer(cgroup)?.set(frozen)
    }

    /// Lists the cgroups directly below one. An absent cgroup has none.
    pub(crate) fn list_children(&self, cgroup: &str) -> Result<Vec<String>> {
        let freezer = self.freezer(cgroup)?;
        let dir = freezer.dir();
        let children = match list_children(dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            children => children.context(|| format!("cannot read {}", dir.display()))?,
        };
        let names = children.iter().filter_map(|child| child.file_name());
        Ok(names
            .map(|name| format!("{cgroup}/{}", name.to_string_lossy()))
            .collect())
    }

    /// Lists the processes of a cgroup and of all cgroups below it.
    pub(crate) fn list_processes(&self, cgroup: &str) -> Result<Vec<i32>> {
        let freezer = self.freezer(cgroup)?;
        let mut pids = Vec::new();
        collect_pids(freezer.dir(), 0, &mut pids)?;
        pids.sort_unstable();
        pids.dedup();
        Ok(pids)
    }

    /// Counts the processes that the kernel killed for lack of memory. An absent cgroup had none.
    pub(crate) fn count_oom_kills(&self, cgroup: &str) -> u64 {
        let count = |file| self.read_number(cgroup, file, "oom_kill ");
        // The file of version 2, and that of version 1.
        let kills = count("memory.events").or_else(|| count("memory.oom_control"));
        kills.unwrap_or(0)
    }

    /// Counts how often a cgroup's own limit has made the kernel look for a process to kill.
    /// Version 1 has no such counter, and knows the answer only if the limit was never near.
    pub(crate) fn count_limit_hits(&self, cgroup: &str) -> Option<u64> {
        self.read_number(cgroup, "memory.events", "oom ")
            .or_else(|| {
                let limit = self.read_number(cgroup, "memory.limit_in_bytes", "")?;
                let peak = self.read_number(cgroup, "memory.max_usage_in_bytes", "")?;
                (peak < limit - limit / 8).then_some(0)
            })
    }

    /// Reads what a cgroup uses, from the files of version 1 or else of version 2.
    pub(crate) fn read_usage(&self, cgroup: &str) -> Usage {
        let read = |file, label| self.read_number(cgroup, file, label);
        let memory = read("memory.usage_in_bytes", "").or_else(|| read("memory.current", ""));
        let cache = read("memory.stat", "total_cache ").or_else(|| read("memory.stat", "file "));
        let shared = read("memory.stat", "total_shmem ").or_else(|| read("memory.stat", "shmem "));
        Usage {
            cpu_us: self.read_processor_time(cgroup).as_micros() as u64,
            memory_bytes: memory.unwrap_or(0),
            cache_bytes: cache.unwrap_or(0),
            shared_bytes: shared.unwrap_or(0),
        }
    }

    /// Reads how long the processes of a cgroup have run. An absent cgroup never ran.
    pub(crate) fn read_processor_time(&self, cgroup: &str) -> Duration {
        let counter = self.open_cpu_counter(cgroup);
        counter.and_then(|open| open.read()).unwrap_or_default()
    }

    /// Returns `None` for an absent cgroup.
    pub(crate) fn open_cpu_counter(&self, cgroup: &str) -> Option<CpuCounter> {
        CpuCounter::open(self.mounts.iter().map(|mount| mount.join(cgroup)))
    }

    /// Reads the number after `label` in a file of any hierarchy.
    fn read_number(&self, cgroup: &str, file: &str, label: &str) -> Option<u64> {
        self.list_paths(cgroup, file).find_map(|path| {
            let text = fs::read_to_string(path).ok()?;
            let number = text.lines().find_map(|line| line.strip_prefix(label))?;
            number.trim().parse().ok()
        })
    }

    /// Returns the directory of a cgroup in version 2, if that is mounted.
    pub(crate) fn v2_dir(&self, cgroup: &str) -> Option<PathBuf> {
        self.v2.as_ref().map(|mount| mount.join(cgroup))
    }

    /// Creates a cgroup and those above it in every hierarchy, with the controllers for limits.
    pub(crate) fn create(&self, cgroup: &str) -> Result<()> {
        for mount in &self.mounts {
            let mut above = mount.clone();
            for name in cgroup.split('/') {
                let dir = above.join(name);
                create_child(&above, &dir)
                    .context(|| format!("cannot create {}", dir.display()))?;
                above = dir;
            }
        }
        Ok(())
    }

    /// Moves a process into a cgroup, in every hierarchy.
    pub(crate) fn add_process(&self, cgroup: &str, pid: i32) -> Result<()> {
        self.mounts.iter().try_for_each(|mount| {
            let file = mount.join(cgroup).join("cgroup.procs");
            fs::write(&file, pid.to_string())
                .context(|| format!("cannot write {pid} to {}", file.display()))
        })
    }

    /// Limits what a cgroup and all below it can use. Memory in swap counts too.
    pub(crate) fn set_limits(&self, cgroup: &str, limits: TotalLimits) -> Result<()> {
        let (memory, pids) = (limits.memory_bytes.to_string(), limits.pids.to_string());
        // Version 1 refuses a memory limit above the limit with swap (`memsw`), so `-1` lifts that
        // one first. Each kernel has only some of the files.
        let settings = [
            ("memory.memsw.limit_in_bytes", "-1"),
            ("memory.limit_in_bytes", memory.as_str()),
            ("memory.memsw.limit_in_bytes", &memory),
            ("memory.max", &memory),
            ("memory.swap.max", "0"),
            ("pids.max", &pids),
        ];
        self.write_settings(cgroup, &settings)
    }

    pub(crate) fn set_pid_limit(&self, cgroup: &str, pids: u32) -> Result<()> {
        self.write_settings(cgroup, &[("pids.max", &pids.to_string())])
    }

    /// Lowers the memory limit of a cgroup, and kills nothing. Returns false if it needs more.
    pub(crate) fn lower_memory_limit(&self, cgroup: &str, bytes: u64) -> Result<bool> {
        let limit = bytes.to_string();
        // Version 2 kills for a new `memory.max`, but only reclaims for a new `memory.high`.
        self.write_settings(cgroup, &[("memory.high", &limit), ("memory.high", "max")])?;
        if self.read_number(cgroup, "memory.current", "") > Some(bytes) {
            return Ok(false);
        }
        let files = [
            "memory.limit_in_bytes",
            "memory.memsw.limit_in_bytes",
            "memory.max",
        ];
        match self.write_settings(cgroup, &files.map(|file| (file, limit.as_str()))) {
            Err(SandboxError::Io { source, .. })
                if source.kind() == io::ErrorKind::ResourceBusy =>
            {
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }

    /// Writes values to files of a cgroup, in order. Skips the files that this kernel lacks.
    fn write_settings(&self, cgroup: &str, settings: &[(&str, &str)]) -> Result<()> {
        for (file, value) in settings {
            for file in self.list_paths(cgroup, file).filter(|path| path.exists()) {
                fs::write(&file, value)
                    .context(|| format!("cannot write {value} to {}", file.display()))?;
            }
        }
        Ok(())
    }

    pub(crate) fn read_memory_limit(&self, cgroup: &str) -> Option<u64> {
        let read = |file| self.read_number(cgroup, file, "");
        read("memory.limit_in_bytes").or_else(|| read("memory.max"))
    }

    /// Returns the limit in CPUs, if there is one.
    pub(crate) fn read_cpu_limit(&self, cgroup: &str) -> Option<f64> {
        let of_v2 = || {
            let text = fs::read_to_string(self.v2_dir(cgroup)?.join("cpu.max")).ok()?;
            text.split(' ').next()?.parse().ok()
        };
        let quota_us: u64 = of_v2().or_else(|| self.read_number(cgroup, "cpu.cfs_quota_us", ""))?;
        Some(quota_us as f64 / 100_000.0)
    }

    /// Reads for how long all threads of a cgroup on a CPU have waited, if the kernel counts that.
    pub(crate) fn read_cpu_pressure(&self, cgroup: &str) -> Option<Duration> {
        let text = fs::read_to_string(self.v2_dir(cgroup)?.join("cpu.pressure")).ok()?;
        let full = text.lines().find(|line| line.starts_with("full "))?;
        let micros = full.rsplit_once("total=")?.1.parse().ok()?;
        Some(Duration::from_micros(micros))
    }

    pub(crate) fn lift_cpu_limit(&self, cgroup: &str) -> Result<()> {
        self.write_settings(cgroup, &[("cpu.cfs_quota_us", "-1"), ("cpu.max", "max")])
    }

    /// Limits the CPU time of a cgroup, in thousandths of a CPU.
    pub(crate) fn set_cpu_limit(&self, cgroup: &str, millis: u32) -> Result<()> {
        // Version 1 refuses a quota above that of a parent. Such a limit never applies, and only
        // tells `cpu_waits.rs` on how many CPUs the sandbox may count.
        let cpus = std::thread::available_parallelism().map_or(usize::MAX, usize::from);
        match self.write_cpu_quota(cgroup, millis) {
            Err(_) if millis as usize / 1000 >= cpus => Ok(()),
            written => written,
        }
    }

    fn write_cpu_quota(&self, cgroup: &str, millis: u32) -> Result<()> {
        // Microseconds in each period of 100 ms, which is the default of both versions.
        let quota = (u64::from(millis) * 100).to_string();
        let dirs = self.find_dirs(cgroup).into_iter();
        let mut files = dirs.flat_map(|dir| ["cpu.cfs_quota_us", "cpu.max"].map(|f| dir.join(f)));
        let file = files.find(|file| file.exists()).ok_or_else(|| {
            let text = "this host cannot limit CPUs: its cgroups lack the controller `cpu`, or its \
                        kernel CONFIG_CFS_BANDWIDTH";
            SandboxError::Invalid(text.into())
        })?;
        fs::write(&file, &quota).context(|| format!("cannot write {quota} to {}", file.display()))
    }

    /// Sets a cgroup's share of busy processors, in percent of the default.
    pub(crate) fn set_weight(&self, cgroup: &str, percent: u32) -> Result<()> {
        // The default is 1024 in version 1, and 100 in version 2.
        let (shares, weight) = ((percent * 1024 / 100).to_string(), percent.to_string());
        self.write_settings(cgroup, &[("cpu.shares", &shares), ("cpu.weight", &weight)])
    }

    /// Reads the memory of a cgroup that belongs to memory-backed files and shared memory.
    pub(crate) fn read_shared_memory(&self, cgroup: &str) -> Option<u64> {
        let mut stats = (self.list_paths(cgroup, "memory.stat")).map(fs::read_to_string);
        let stat = stats.find_map(io::Result::ok)?;
        // Version 1 has the sum with all cgroups below under another name.
        let shared = find_field(&stat, "total_shmem ").or_else(|| find_field(&stat, "shmem "));
        shared?.parse().ok()
    }

    /// Removes a cgroup, unless it holds processes or other cgroups.
    pub(crate) fn remove_if_empty(&self, cgroup: &str) {
        for dir in self.find_dirs(cgroup) {
            let _ = fs::remove_dir(dir);
        }
    }

    /// Returns whether a cgroup has no process. False if that cannot be read.
    pub(crate) fn is_empty(&self, cgroup: &str) -> bool {
        self.list_processes(cgroup)
            .is_ok_and(|pids| pids.is_empty())
    }

    /// Returns whether a cgroup that has had processes is empty by now, or removed.
    pub(crate) fn has_ended(&self, cgroup: &str) -> bool {
        self.is_empty(cgroup) || self.freezer_dir(cgroup).is_ok_and(|dir| !dir.exists())
    }

    /// Kills all processes of a cgroup and removes it from every hierarchy.
    pub(crate) fn kill_and_remove(&self, cgroup: &str) -> Result<()> {
        let until = Instant::now() + CHANGE_TIME;
        loop {
            let left = self.find_dirs(cgroup);
            if left.is_empty() {
                return Ok(());
            }
            let mut last_error = None;
            for dir in &left {
                let mut pids = Vec::new();
                let _ = collect_pids(dir, 0, &mut pids);
                for pid in pids {
                    // SAFETY: no pointers; the pid was just read from the cgroup of this sandbox.
                    unsafe { libc::kill(pid, libc::SIGKILL) };
                }
                last_error = remove_tree(dir, 0).err().or(last_error);
            }
            // In version 1 a frozen process does not die before it is thawed.
            if let Ok(freezer) = self.freezer(cgroup)
                && freezer.dir().is_dir()
            {
                let _ = freezer.set(false);
            }
            let Some(e) = last_error else { continue };
            if Instant::now() > until {
                return Err(e).context(|| format!("cannot remove the cgroup {cgroup}"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The freezer of one cgroup, by its directory.
enum Freezer {
    V1(PathBuf),
    V2(PathBuf),
}

impl Freezer {
    fn dir(&self) -> &Path {
        match self {
            Self::V1(d) | Self::V2(d) => d,
        }
    }

    /// Returns the file that requests a change, and the text to write.
    fn request(&self, frozen: bool) -> (PathBuf, &'static str) {
        match self {
            Self::V1(d) => (
                d.join("freezer.state"),
                if frozen { "FROZEN" } else { "THAWED" },
            ),
            Self::V2(d) => (d.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        }
    }

    fn set(&self, frozen: bool) -> Result<()> {
        let (file, text) = self.request(frozen);
        fs::write(&file, text).context(|| format!("cannot write {text} to {}", file.display()))
    }

    /// Returns whether every process stands still.
    fn stands_still(&self) -> Result<bool> {
        let (file, mark) = match self {
            Self::V1(d) => (d.join("freezer.state"), "FROZEN"),
            Self::V2(d) => (d.join("cgroup.events"), "frozen 1"),
        };
        let text =
            fs::read_to_string(&file).context(|| format!("cannot read {}", file.display()))?;
        Ok(match self {
            Self::V1(_) => text.trim() == mark,
            Self::V2(_) => text.lines().any(|l| l == mark),
        })
    }

    /// Returns whether a freeze was requested. Version 2 says so even if processes still run.
    /// In version 1 only a completed freeze counts: `FREEZING` gives false.
    fn is_requested(&self) -> Result<bool> {
        match self {
            Self::V1(_) => self.stands_still(),
            Self::V2(d) => {
                let file = d.join("cgroup.freeze");
                let text = fs::read_to_string(&file)
                    .context(|| format!("cannot read {}", file.display()))?;
                Ok(text.trim() == "1")
            }
        }
    }
}

fn create_child(above: &Path, dir: &Path) -> io::Result<()> {
    let read = |dir: &Path, file| fs::read_to_string(dir.join(file)).unwrap_or_default();
    // Version 2 gives a child only the controllers that its parent hands down.
    let handed_down = read(above, "cgroup.subtree_control");
    for controller in read(above, "cgroup.controllers").split_whitespace() {
        if ["cpu", "memory", "pids"].contains(&controller)
            && !handed_down.split_whitespace().any(|c| c == controller)
        {
            fs::write(
                above.join("cgroup.subtree_control"),
                format!("+{controller}"),
            )?;
        }
    }
    match fs::create_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }
    // Version 1 takes no process into a set without CPUs.
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if read(dir, file) == "\n" && dir.join("tasks").exists() {
            fs::write(dir.join(file), read(above, file))?;
        }
    }
    Ok(())
}

fn list_children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Limit of nested cgroups. Sandboxes cannot create any, because their mount is read-only.
const MAX_DEPTH: usize = 8;

fn collect_pids(dir: &Path, depth: usize, pids: &mut Vec<i32>) -> Result<()> {
    let file = dir.join("cgroup.procs");
    let text = fs::read_to_string(&file).context(|| format!("cannot read {}", file.display()))?;
    pids.extend(
        text.lines()
            .filter_map(|l| l.trim().parse::<i32>().ok())
            // Callers kill these pids: 0 would hit our own process group, and 1 the host's init.
            .filter(|p| *p > 1),
    );
    if depth < MAX_DEPTH {
        for child in list_children(dir).context(|| format!("cannot read {}", dir.display()))? {
            collect_pids(&child, depth + 1, pids)?;
        }
    }
    Ok(())
}

fn remove_tree(dir: &Path, depth: usize) -> io::Result<()> {
    if depth < MAX_DEPTH {
        for child in list_children(dir)? {
            remove_tree(&child, depth + 1)?;
        }
    }
    match fs::remove_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "\
31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw
35 31 0:32 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
37 31 0:34 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer
41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
";
    const V2: &str = "30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn hybrid_host_freezes_by_version_1_and_pure_host_by_version_2() {
        let hybrid = Cgroups::parse(V1.as_bytes());
        assert_eq!(hybrid.mounts.len(), 3);
        assert!(
            matches!(hybrid.freezer("t/x"), Ok(Freezer::V1(d)) if d == Path::new("/sys/fs/cgroup/freezer/t/x"))
        );
        let pure = Cgroups::parse(V2.as_bytes());
        assert_eq!(pure.mounts.len(), 1);
        assert!(
            matches!(pure.freezer("t/x"), Ok(Freezer::V2(d)) if d == Path::new("/sys/fs/cgroup/t/x"))
        );
        assert!(Cgroups::parse(b"").freezer("t/x").is_err());
    }

    #[test]
    fn cgroup_has_ended_also_after_a_kill_has_removed_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let table = format!(
            "30 23 0:26 / {} rw - cgroup2 cgroup2 rw\n",
            dir.path().display()
        );
        let cgroups = Cgroups::parse(table.as_bytes());
        assert!(cgroups.has_ended("x"));
        fs::create_dir(dir.path().join("x")).expect("made");
        for (pids, has_ended) in [("7\n", false), ("", true)] {
            fs::write(dir.path().join("x/cgroup.procs"), pids).expect("written");
            assert_eq!(cgroups.has_ended("x"), has_ended);
        }
    }

    fn parse_mount(point: &Path, kind: &str) -> Cgroups {
        Cgroups::parse(format!("30 20 0:26 / {} rw - {kind}\n", point.display()).as_bytes())
    }

    #[test]
    fn limits_are_written_where_the_kernel_has_them_and_shared_memory_is_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let cgroup = dir.path().join("t/x");
        fs::create_dir_all(&cgroup).expect("made");
        for file in ["memory.max", "pids.max"] {
            fs::write(cgroup.join(file), "max").expect("written");
        }
        fs::write(
            cgroup.join("memory.stat"),
            "anon 5\nshmem 4096\nshmem_thp 0\n",
        )
        .expect("written");
        let pure = parse_mount(dir.path(), "cgroup2 cgroup2 rw");
        let limits = TotalLimits {
            memory_bytes: 7,
            pids: 8,
        };
        pure.set_limits("t/x", limits).expect("written");
        let read = |file: &str| fs::read_to_string(cgroup.join(file)).expect("read");
        assert_eq!(
            (read("memory.max"), read("pids.max")),
            ("7".into(), "8".into())
        );
        assert!(!cgroup.join("memory.limit_in_bytes").exists());
        assert_eq!(pure.read_shared_memory("t/x"), Some(4096));
    }

    #[test]
    fn version_2_cgroup_is_frozen_and_listed_by_its_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let cgroup = dir.path().join("t/x");
        fs::create_dir_all(&cgroup).expect("made");
        for (file, text) in [
            ("cgroup.freeze", "0\n"),
            ("cgroup.events", "populated 1\nfrozen 1\n"),
            ("cgroup.procs", ""),
        ] {
            fs::write(cgroup.join(file), text).expect("written");
        }
        let pure = Cgroups {
            v1_by_option: HashMap::new(),
            mounts: vec![dir.path().into()],
            freezer_v1: None,
            v2: Some(dir.path().into()),
        };
        assert!(!pure.is_frozen("t/x").expect("read"));
        pure.set_frozen("t/x", true).expect("frozen");
        assert!(pure.is_frozen("t/x").expect("read"));
        assert!(!pure.is_frozen("t/y").expect("absent"));
        fs::write(cgroup.join("cgroup.procs"), "17\n5\n17\n").expect("written");
        assert_eq!(pure.list_processes("t/x").expect("read"), vec![5, 17]);
    }

    #[test]
    fn oom_kills_are_counted_in_the_files_of_both_versions() {
        for (kind, file, text) in [
            (
                "cgroup2 cgroup2 rw",
                "memory.events",
                "max 9\noom 4\noom_kill 3\noom_group_kill 0\n",
            ),
            (
                "cgroup cgroup rw,memory",
                "memory.oom_control",
                "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n",
            ),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            fs::create_dir_all(dir.path().join("t/x")).expect("made");
            fs::write(dir.path().join("t/x").join(file), text).expect("written");
            let cgroups = parse_mount(dir.path(), kind);
            assert_eq!(cgroups.count_oom_kills("t/x"), 3, "{file}");
            assert_eq!(cgroups.count_oom_kills("t/absent"), 0);
        }
    }
}
