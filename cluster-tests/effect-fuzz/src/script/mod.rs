//! Chooses the operations of each turn from a seed, as lines `SLOT OPERATION ARGUMENTS`. `run.rs`
//! sends them to the sandbox.
//!
//! Slot 0 is the first process of the sandbox; the processes in the other slots start and end.
//! There are only few file names, so that most operations hit files of earlier ones. Some
//! operations fail, for example because a name does not exist.

mod menu;

use tidepool_cluster_tests::random::Random;

/// The number of slots for processes, including the first.
pub const SLOTS: usize = 6;
/// The maximum number of open files, and of mappings, of each process.
pub const HELD: u64 = 4;

/// The directories of the lower layer.
pub const LOWER_DIRS: [&str; 4] = ["l0", "l0/m0", "l0/m0/n0", "l1"];
const DIRS: [&str; 12] = [
    ".", "d0", "d0/e0", "d0/e0/f0", "d1", "d1/e1", "d2", "l0", "l0/m0", "l0/m0/n0", "l1", "d1/l1",
];
/// The file names in each directory.
pub const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any operations.
    Busy,
    /// No lasting changes: the turn should be found clean.
    Quiet,
}

/// The operations of one turn.
#[derive(Clone, Debug)]
pub struct Turn {
    pub kind: Kind,
    pub lines: Vec<String>,
    /// Later changes to the upper by the host, see [`crate::outside`].
    pub outside: Vec<String>,
    /// Compare with the sandbox's real state, the [`truth`](crate::truth), after the turn. Most
    /// turns do not: reading it makes the kernel use finer time stamps, which hides some errors.
    pub check: bool,
}

/// The generator for the turns of one seed.
#[derive(Debug)]
pub struct Script {
    rng: Random,
    alive: [bool; SLOTS],
    /// Processes stopped by a random operation. The stop at each boundary does not count.
    stopped: [bool; SLOTS],
    /// Processes that work all the time, through all turns.
    looping: [bool; SLOTS],
    /// The number of calls of `operation` so far.
    made: u64,
    has_first_files: bool,
    /// The kind of the next turn. It is chosen early, so the truth can be read before a quiet one.
    next: Option<Kind>,
    /// The last file that was drawn, used or not. It is drawn again now and then, because several
    /// changes of the same file are the most error-prone.
    recent: Option<String>,
    /// Create IPC objects. While one exists, every turn requires a dump, which hides other missed
    /// changes.
    objects: bool,
    /// Create mounts inside the sandbox.
    mounts: bool,
    /// Compare with the truth less often.
    sparse: bool,
    /// Start processes that work all the time. Their timing is not part of the seed.
    loops: bool,
    /// Chooses the changes by the host, in seeds that have some.
    host: Option<Random>,
}

impl Script {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut alive = [false; SLOTS];
        alive[0] = true;
        Self {
            rng: Random::for_fuzzer(seed),
            alive,
            stopped: [false; SLOTS],
            looping: [false; SLOTS],
            made: 0,
            has_first_files: false,
            next: None,
            recent: None,
            objects: seed % 5 == 3,
            mounts: seed % 7 == 5,
            sparse: seed % 2 == 1,
            loops: seed % 4 >= 2,
            // A separate generator, so that the sandbox's operations do not depend on the host's.
            host: (seed % 6 == 1).then(|| Random::for_fuzzer(!seed)),
        }
    }

    /// Returns the next turn. The last one is always compared with the truth.
    pub fn turn(&mut self, last: bool) -> Turn {
        let kind = match self.next.take() {
            Some(Kind::Quiet) if !self.looping.contains(&true) => Kind::Quiet,
            _ => Kind::Busy,
        };
        let next = match self.rng.one_in(6) {
            true => Kind::Quiet,
            false => Kind::Busy,
        };
        self.next = Some(next);
        let mut lines = self.signal_looping("continue");
        match kind {
            Kind::Quiet => self.add_quiet_lines(&mut lines),
            Kind::Busy => {
                if !std::mem::replace(&mut self.has_first_files, true) {
                    self.add_first_files(&mut lines);
                }
                // A single operation is the hardest test: no other change hides a miss.
                let count = match self.rng.below(4) {
                    0 | 1 => 1,
                    2 => 1 + self.rng.below(4),
                    _ => 1 + self.rng.below(24),
                };
                for _ in 0..count {
                    let line = self.line();
                    lines.push(line);
                }
            }
        }
        // Stop the looping processes before the boundary, as the freezer does.
        lines.extend(self.signal_looping("stop"));
        let quiet = kind == Kind::Quiet || next == Kind::Quiet;
        let check = match self.sparse {
            true => self.rng.one_in(12),
            false => quiet || self.rng.one_in(5),
        };
        let check = check || last;
        let outside = self.choose_host_changes();
        Turn {
            kind,
            lines,
            outside,
            check,
        }
    }

    fn choose_host_changes(&mut self) -> Vec<String> {
        let recent = self.recent.clone();
        let Some(rng) = &mut self.host else {
            return Vec::new();
        };
        if !rng.one_in(5) {
            return Vec::new();
        }
        let line = |_| {
            let dir = *rng.pick(&DIRS);
            let name = *rng.pick(&NAMES);
            let file = match &recent {
                Some(recent) if rng.one_in(2) => recent.clone(),
                _ => format!("{dir}/{name}"),
            };
            let number = rng.below(10_000);
            match rng.below(4) {
                0 => format!("make {number} {dir}/host{}", rng.below(3)),
                1 => format!("mode {number} {file}"),
                2 => format!("mark {number} {file}"),
                _ => format!("append {number} {file}"),
            }
        };
        (0..3).map(line).collect()
    }

    fn signal_looping(&self, what: &str) -> Vec<String> {
        let them = (1..SLOTS).filter(|k| self.looping[*k] && !self.stopped[*k]);
        them.map(|k| format!("0 {what} {k}")).collect()
    }

    /// Creates the first directories and files, so that most operations find one.
    fn add_first_files(&mut self, lines: &mut Vec<String>) {
        for dir in DIRS {
            lines.push(format!("0 mkdir {dir}"));
            for name in NAMES {
                if self.rng.one_in(2) {
                    let size = self.rng.below(12_000);
                    lines.push(format!("0 write {dir}/{name} {size} 9"));
                }
            }
        }
    }

    fn dir(&mut self) -> &'static str {
        self.rng.pick::<&'static str>(&DIRS)
    }

    fn path(&mut self) -> String {
        if self.rng.one_in(12) {
            return self.dir().to_owned();
        }
        self.file()
    }

    fn file(&mut self) -> String {
        if let Some(recent) = &self.recent
            && self.rng.one_in(4)
        {
            return recent.clone();
        }
        let file = self.any_file();
        self.recent = Some(file.clone());
        file
    }

    fn any_file(&mut self) -> String {
        let dir = match self.rng.one_in(2) {
            true => *self.rng.pick(&DIRS[..4]),
            false => self.dir(),
        };
        let name = match self.rng.one_in(30) {
            // In `/proc/PID/maps` this name resembles an escaped newline.
            true => "odd\\012\u{e9}(deleted)",
            false => *self.rng.pick(&NAMES),
        };
        match dir {
            "." => name.to_owned(),
            dir => format!("{dir}/{name}"),
        }
    }

    /// Chooses a process that waits for lines.
    fn slot(&mut self) -> usize {
        let can: Vec<usize> = (0..SLOTS)
            .filter(|k| self.alive[*k] && !self.stopped[*k] && !self.looping[*k])
            .collect();
        *self.rng.pick(&can)
    }

    fn line(&mut self) -> String {
        if self.rng.one_in(10)
            && let Some(line) = self.process_operation()
        {
            return line;
        }
        if self.rng.one_in(12) {
            return self.kernel_operation();
        }
        let slot = self.slot();
        // With `bear`, the process bears a short-lived child, which runs the operation.
        let bear = if self.rng.one_in(25) { "bear " } else { "" };
        format!("{slot} {bear}{}", self.operation())
    }

    fn process_operation(&mut self) -> Option<String> {
        let others: Vec<usize> = (1..SLOTS).filter(|k| self.alive[*k]).collect();
        let free = (1..SLOTS).find(|k| !self.alive[*k]);
        if let Some(free) = free
            && (others.len() < 2 || self.rng.one_in(2))
        {
            let parent = self.slot();
            self.alive[free] = true;
            let how = if self.rng.one_in(3) { "orphan" } else { "fork" };
            return Some(format!("{parent} {how} {free}"));
        }
        if others.is_empty() {
            return None;
        }
        let k = *self.rng.pick(&others);
        if self.stopped[k] {
            self.stopped[k] = false;
            return Some(format!("0 continue {k}"));
        }
        if self.looping[k] && self.rng.one_in(3) {
            self.looping[k] = false;
            return Some(format!("{k} halt"));
        }
        Some(match self.rng.below(if self.looping[k] { 2 } else { 4 }) {
            0 => {
                self.stopped[k] = true;
                format!("0 stop {k}")
            }
            1 => {
                self.alive[k] = false;
                self.looping[k] = false;
                format!("0 kill {k}")
            }
            2 if self.loops => {
                self.looping[k] = true;
                format!("{k} loop {k}")
            }
            2 => format!("{k} memory {}", self.rng.below(256)),
            _ => format!("{k} nothing"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_turns() {
        let turns = |seed| -> Vec<Vec<String>> {
            let mut script = Script::new(seed);
            (0..200).map(|_| script.turn(false).lines).collect()
        };
        assert_eq!(turns(7), turns(7));
        assert_ne!(turns(7), turns(8));
    }
}
