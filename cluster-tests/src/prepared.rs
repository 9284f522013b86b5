//! State directories that have the image `small` already. A [`TestHost`] or a [`crate::Fleet`]
//! starts from a copy, since the import costs more than most tests.
//!
//! The states lie beside the daemon's binary. The first test that needs one makes it.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock, statfs};

use crate::kernel::list_absent_shortcuts;
use crate::{TestHost, program, rootfs, run_command};

/// In an older state, upkeep could be due that a new one is spared.
const MAX_AGE: Duration = Duration::from_secs(30 * 60);
const EXT4_MAGIC: u64 = 0xef53;
/// The beginnings of options that affect neither a daemon's first start nor an import.
const NEUTRAL_OPTIONS: [&str; 12] = [
    "--checkpoint-",
    "--criu",
    "--dump-memory",
    "--durability",
    "--ignore",
    "--keep-disk",
    "--lazy-memory-",
    "--model-",
    "--probes",
    "--runc",
    "--sandbox-",
    "--slow-checkpoint",
];

thread_local! {
    /// Copies share their keys and the id of their store, so a test gets only one.
    static HAS_COPY: Cell<bool> = const { Cell::new(false) };
}

/// The states of one host or of one cluster, locked against other tests.
pub(crate) struct PreparedStates {
    dir: PathBuf,
    _lock: File,
}

impl PreparedStates {
    /// Opens the states called `name`, unless they do not suit daemons with these options. If they
    /// are absent or stale, `make` has to [`Self::save`] them.
    pub(crate) fn open(name: &str, options: &[OsString], make: impl FnOnce(&Self)) -> Option<Self> {
        // Elsewhere, a state directory has a mounted file system in it.
        let is_on_ext4 = statfs("/var/tmp").is_ok_and(|fs| fs.f_type as u64 == EXT4_MAGIC);
        if !is_on_ext4 || !options.iter().all(is_neutral) || HAS_COPY.replace(true) {
            return None;
        }
        let daemon = program("tidepool-host");
        // The shortcuts decide the form of the image in a state.
        let name = [vec![name.to_owned()], list_absent_shortcuts()].concat();
        let dir = (daemon.with_file_name("prepared-states")).join(name.join("-"));
        fs::create_dir_all(&dir).expect("a directory beside the programs");
        let lock = File::create(dir.with_extension("lock")).expect("a lock file");
        flock(&lock, FlockOperation::LockExclusive).expect("the lock");
        let states = Self { dir, _lock: lock };
        let (key, key_file) = (describe_inputs(&daemon), states.dir.join("key"));
        if !is_current(&key_file, &key) {
            fs::remove_dir_all(&states.dir).expect("stale states can be removed");
            fs::create_dir_all(&states.dir).expect("a directory beside the programs");
            make(&states);
            fs::write(key_file, key).expect("the key can be written");
        }
        Some(states)
    }

    /// Keeps the state of a stopped host.
    pub(crate) fn save(&self, i: usize, host: &TestHost) {
        // A copy would have holes in place of the reserved space. A daemon makes a new one.
        let _ = fs::remove_file(host.state().join("ballast"));
        copy_tree(&host.state(), &self.dir.join(i.to_string()));
    }

    /// Gives a state to a host that has not started yet.
    pub(crate) fn copy_to(&self, i: usize, host: &TestHost) {
        copy_tree(&self.dir.join(i.to_string()), &host.state());
    }
}

fn is_neutral(word: &OsString) -> bool {
    let word = word.to_string_lossy();
    !word.starts_with('-') || NEUTRAL_OPTIONS.iter().any(|name| word.starts_with(name))
}

/// Describes the daemon's binary, the root file system and the boot.
fn describe_inputs(daemon: &Path) -> String {
    let files = [daemon, rootfs()].map(|path| {
        let modified = path.metadata().and_then(|found| found.modified());
        (path, modified.expect("it exists"))
    });
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    format!("{files:?} {boot}")
}

fn is_current(key_file: &Path, key: &str) -> bool {
    let made = key_file.metadata().and_then(|found| found.modified());
    made.is_ok_and(|made| made.elapsed().is_ok_and(|age| age < MAX_AGE))
        && fs::read_to_string(key_file).is_ok_and(|stored| stored == key)
}

fn copy_tree(from: &Path, to: &Path) {
    run_command("cp", &[Path::new("-aT"), from, to]);
}
