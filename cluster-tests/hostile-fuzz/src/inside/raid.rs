//! A raid: several attacks at a time, each from many processes that crash and are started again.
//! `hostile.rs` runs it as a command in a sandbox.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tidepool_cluster_tests::random::Random;

use super::raider::Raider;
use super::{calls, descriptors, files, last_error, memory, processes};

/// First argument of the program when it is to run a raid.
pub(crate) const FLAG: &str = "--tp-raid";

/// The most time that one process attacks. Some calls block for ever.
const LIFETIME: Duration = Duration::from_secs(1);
/// Processes that make the same attack.
const COPIES: usize = 3;

type Attack = fn(&mut Raider) -> Result<()>;

/// All attacks by name. `calls` is listed three times, so that it is chosen more often.
pub(crate) const ATTACKS: &[(&str, Attack)] = &[
    ("calls", calls::make_random_calls),
    ("calls", calls::make_random_calls),
    ("calls", calls::make_random_calls),
    ("kernel-files", calls::write_kernel_files),
    ("memory", memory::fill_memory),
    ("shared-memory", memory::fill_shared_memory),
    ("mappings", memory::map_pages),
    ("forks", processes::fork_without_end),
    ("stopped", processes::stop_children),
    ("vforks", processes::hold_parents),
    ("programs", processes::start_programs),
    ("signals", processes::disturb_others),
    ("processor", processes::use_processor),
    ("output", processes::print_without_end),
    ("descriptors", descriptors::open_files),
    ("pipes", descriptors::fill_pipes),
    ("messages", descriptors::send_descriptors),
    ("sockets", descriptors::flood_loopback),
    ("init", descriptors::disturb_init),
    ("watches", descriptors::watch_files),
    ("space", files::fill_disk),
    ("small-files", files::create_small_files),
    ("sparse", files::create_giants),
    ("deep", files::dig_directories),
    ("remaps", files::rename_like_criu),
    ("special", files::create_special_files),
    ("renames", files::rename_and_exchange),
    ("syncs", files::sync_without_end),
    ("removal", files::remove_system),
];

/// The end of a raid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The command ends with the raid and kills all that it can.
    Kill,
    /// The command ends with the raid and kills its process group. Other processes go on.
    Leave,
    /// The command ends at once, and the raid goes on.
    Background,
}

impl End {
    const NAMES: [(&str, Self); 3] = [
        ("kill", Self::Kill),
        ("leave", Self::Leave),
        ("background", Self::Background),
    ];

    pub(crate) fn choose(random: &mut Random) -> &'static str {
        random.pick(&Self::NAMES).0
    }

    fn parse(name: &str) -> Option<Self> {
        let found = Self::NAMES.iter().find(|(n, _)| *n == name);
        found.map(|(_, end)| *end)
    }
}

/// Runs a raid: `SEED MILLISECONDS END ATTACK...`.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    ensure!(
        is_in_sandbox()?,
        "raids harm the machine outside of a sandbox, so they do not run there"
    );
    let [seed, time, end, attacks @ ..] = arguments else {
        bail!("a raid needs SEED MILLISECONDS END ATTACK...");
    };
    let mut random = Random::new(seed.parse()?);
    let until = Instant::now() + Duration::from_millis(time.parse()?);
    let end = End::parse(end).context("an end is kill, leave or background")?;
    for name in attacks {
        let found = ATTACKS.iter().find(|(known, _)| known == name);
        let (_, attack) = found.with_context(|| format!("no attack is called {name}"))?;
        for _ in 0..COPIES {
            let random = Random::new(random.number());
            // SAFETY: this process has one thread, so the child inherits no held lock.
            if unsafe { libc::fork() } == 0 {
                if end == End::Background {
                    leave_command();
                }
                repeat_attack(*attack, random, until);
            }
        }
    }
    if end == End::Background {
        return Ok(());
    }
    std::thread::sleep(until.saturating_duration_since(Instant::now()));
    let target = if end == End::Kill { -1 } else { 0 };
    // SAFETY: no pointers. Target -1 spares this process; 0 kills it with its process group.
    unsafe { libc::kill(target, libc::SIGKILL) };
    Ok(())
}

/// Returns whether this process is outside the host's user namespace, which maps all ids to
/// themselves. Other containers with a user namespace pass this check too.
fn is_in_sandbox() -> Result<bool> {
    let map = fs::read_to_string("/proc/self/uid_map")?;
    let ids: Vec<&str> = map.split_whitespace().collect();
    Ok(ids != ["0", "0", "4294967295"])
}

/// Leaves the session and the streams of the command, so that it can end.
fn leave_command() {
    // SAFETY: no pointers.
    unsafe { libc::setsid() };
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        for stream in 0..3 {
            // SAFETY: both descriptors are open.
            unsafe { libc::dup2(null.as_raw_fd(), stream) };
        }
    }
}

/// Starts an attacking process again and again.
fn repeat_attack(attack: Attack, mut random: Random, until: Instant) -> ! {
    while Instant::now() < until {
        let mut raider = Raider {
            random: Random::new(random.number()),
            until: until.min(Instant::now() + LIFETIME),
        };
        // SAFETY: this process has one thread, so the child inherits no held lock.
        match unsafe { libc::fork() } {
            0 => {
                let failed = attack(&mut raider).is_err();
                // SAFETY: ends the child without running its parent's exit handlers.
                unsafe { libc::_exit(i32::from(failed)) }
            }
            // The processes of this sandbox are at their limit.
            -1 => std::thread::sleep(Duration::from_millis(20)),
            child => end_child(child, raider.until),
        }
    }
    // SAFETY: as above.
    unsafe { libc::_exit(0) }
}

/// Waits until a child ends, and kills it after its time.
fn end_child(child: i32, until: Instant) {
    let (mut status, mut killed) = (0, false);
    loop {
        // SAFETY: `status` outlives the call.
        let waited = unsafe { libc::waitpid(child, &raw mut status, libc::WNOHANG) };
        if waited == child || (waited < 0 && last_error().raw_os_error() != Some(libc::EINTR)) {
            return;
        }
        if !killed && Instant::now() > until + LIFETIME / 10 {
            // SAFETY: no pointers; the child was not waited for yet.
            unsafe { libc::kill(child, libc::SIGKILL) };
            killed = true;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
