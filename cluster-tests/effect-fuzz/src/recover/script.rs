//! Chooses the steps of a seed: the lines of each turn, and when the sandbox is killed, restored,
//! forked and rolled back. `recover/mod.rs` runs them; `recover/inside.rs` explains the lines,
//! *actors* and *launchers*.
//!
//! Dumps of processes cost most of the time, so a sandbox changes its [`Mood`]: for many turns it
//! has no actors, or they only wait. Every write has unique contents, because a checkpoint ignores
//! a rewrite of the same bytes although the file's time changes.

use std::collections::{BTreeMap, VecDeque};

use clap::ValueEnum;
use tidepool_cluster_tests::random::Random;

use crate::ops::HELD;

/// The number of slots: 0 is the turn's own program, the others are for actors.
pub(crate) const SLOTS: usize = 5;
/// The maximum number of turns remembered for forks and rollbacks.
const REMEMBERED: usize = 4;
/// The number of recent files that operations reuse.
const RECENT: usize = 6;
/// Turns at the beginning of a seed in which crashes are frequent: a new sandbox has cases of its
/// own.
const EARLY: usize = 8;

/// Turns after which the work spreads to another directory.
const TURNS_PER_DIR: usize = 5;

/// Directories of the image, and some that only turns make.
const DIRS: [&str; 14] = [
    "/tmp",
    "/var/tmp",
    "/var/lib",
    "/home",
    "/root",
    "/etc",
    "/usr/local",
    "/usr/local/share",
    "/srv",
    "/tmp/build",
    "/new",
    "/new/deep",
    "/home/user",
    "/etc/fuzz.d",
];
/// The indices in `DIRS` of the directories that may be removed and moved.
const REMOVABLE: std::ops::Range<usize> = 8..14;
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// Ways to do something and undo it.
const WAYS: [&str; 7] = [
    "file", "mkdir", "symlink", "rename", "link", "xattr", "chmod",
];

/// A special kind of operation. File changes and crashes always run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Processes that live on, with open and mapped files, pipes, locks.
    Actors,
    /// Files held by a name that is gone while another is there, and names that such files get for
    /// a moment in a dump.
    Links,
    /// Processes that start programs without end.
    Launchers,
    /// Idempotency keys used again.
    Keys,
    /// Restores of older checkpoints in place.
    Rollbacks,
    /// Restores of older checkpoints into other sandboxes.
    Forks,
}

/// One step of a seed. Turns are named by their number in the seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Runs these lines as one exec.
    Turn(Vec<String>),
    /// Kills the sandbox, and the daemon where asked; restores the sandbox and compares.
    Crash { daemon: bool },
    /// Keeps the state at the end of the last turn.
    Remember,
    /// Restores a remembered turn into a new sandbox, compares and removes that.
    Fork(usize),
    /// Takes the sandbox back to a remembered turn and compares.
    RollBack(usize),
    /// Repeats a turn's request, which must give the same bytes.
    Repeat(usize),
    /// Uses a turn's key for another command, which must be refused.
    ReuseKey(usize),
}

/// The background processes that a sandbox has for some turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mood {
    /// Nothing.
    Alone,
    /// Actors that get no lines.
    Waiting,
    /// Actors that work.
    Busy,
    /// A launcher. Earlier actors live on, but get no lines.
    Launching,
}

/// The script's model of the sandbox.
#[derive(Clone, Debug)]
struct World {
    mood: Mood,
    alive: [bool; SLOTS],
    /// Actors stopped by a signal. They take no lines.
    stopped: [bool; SLOTS],
    /// Descriptors and mappings that actors probably hold. Only a hint: closing clears no entry,
    /// and shared memory and lost links set none.
    opened: [[bool; HELD as usize]; SLOTS],
    mapped: [[bool; HELD as usize]; SLOTS],
    launcher: Option<&'static str>,
}

/// Makes the steps of one seed.
#[derive(Debug)]
pub(crate) struct Script {
    rng: Random,
    only: Vec<Kind>,
    world: World,
    /// The model at the end of each turn that a fork or rollback may use.
    remembered: BTreeMap<usize, World>,
    turns: usize,
    /// Turns whose output takes several chunks in the journal.
    large_output_turns: Vec<usize>,
    /// The last number from `next_unique`, which makes contents unique.
    made: u64,
    /// The directories in the order in which this seed comes to them: work begins in one and
    /// spreads.
    dirs: Vec<&'static str>,
    /// The last names from `new_file`. Several changes of the same file are the most error-prone.
    recent: VecDeque<String>,
}

impl Script {
    /// Creates the script of a seed. A non-empty `only` limits the special kinds of operations.
    pub(crate) fn new(seed: u64, only: &[Kind]) -> Self {
        let mut rng = Random::for_fuzzer(seed);
        let mut dirs = DIRS.to_vec();
        for at in 0..dirs.len() {
            let other = rng.below(dirs.len() as u64) as usize;
            dirs.swap(at, other);
        }
        if rng.one_in(2) {
            dirs.insert(0, "/tmp");
        }
        Self {
            rng,
            dirs,
            only: only.to_vec(),
            world: World {
                mood: Mood::Alone,
                alive: [false; SLOTS],
                stopped: [false; SLOTS],
                opened: Default::default(),
                mapped: Default::default(),
                launcher: None,
            },
            remembered: BTreeMap::new(),
            turns: 0,
            large_output_turns: Vec::new(),
            made: 0,
            recent: VecDeque::new(),
        }
    }

    fn allows(&self, kind: Kind) -> bool {
        self.only.is_empty() || self.only.contains(&kind)
    }

    /// Returns the next turn and the steps that follow it.
    pub(crate) fn next_steps(&mut self) -> Vec<Step> {
        let mut steps = vec![Step::Turn(self.choose_lines())];
        let turn = self.turns;
        self.turns += 1;
        if self.allows(Kind::Keys) {
            steps.extend(self.choose_key_step(turn));
        }
        if self.rng.one_in(if turn < EARLY { 10 } else { 35 }) {
            let daemon = self.rng.one_in(8);
            steps.push(Step::Crash { daemon });
        }
        if self.rng.one_in(25) {
            self.remembered.insert(turn, self.world.clone());
            if self.remembered.len() > REMEMBERED {
                self.remembered.pop_first();
            }
            steps.push(Step::Remember);
        }
        if self.allows(Kind::Forks) && self.rng.one_in(150) {
            steps.extend(self.remembered_turn().map(Step::Fork));
        }
        if self.allows(Kind::Rollbacks)
            && self.rng.one_in(150)
            && let Some(to) = self.remembered_turn()
        {
            self.world = self.remembered[&to].clone();
            steps.push(Step::RollBack(to));
        }
        steps
    }

    fn choose_key_step(&mut self, turn: usize) -> Option<Step> {
        let number = self.rng.below(60);
        let any = self.rng.below(turn as u64 + 1) as usize;
        match number {
            0 => Some(Step::Repeat(any)),
            1 if !self.large_output_turns.is_empty() => {
                Some(Step::Repeat(*self.rng.pick(&self.large_output_turns)))
            }
            2 => Some(Step::ReuseKey(any)),
            _ => None,
        }
    }

    fn remembered_turn(&mut self) -> Option<usize> {
        let turns: Vec<usize> = self.remembered.keys().copied().collect();
        (!turns.is_empty()).then(|| *self.rng.pick(&turns))
    }

    /// The lines of one turn.
    fn choose_lines(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        let first = self.turns == 0;
        // While programs start without end, a turn takes long.
        let mean_mood_turns = if self.world.mood == Mood::Launching {
            4
        } else {
            20
        };
        if first || self.rng.one_in(mean_mood_turns) {
            self.change_mood(&mut lines);
        }
        // The first dump before the first write is a case of its own.
        let quiet = self.rng.one_in(if first { 2 } else { 6 });
        if !quiet {
            for _ in 0..self.choose_count() {
                let operation = self.file_operation();
                lines.push(format!("0 {operation}"));
            }
        }
        if self.allows(Kind::Keys) && self.rng.one_in(150) {
            self.large_output_turns.push(self.turns);
            let length = 8_000_000 + self.rng.below(2_000_000);
            lines.push(format!("0 print {length} {}", self.next_unique()));
        }
        if self.world.mood == Mood::Busy && self.rng.one_in(2) {
            for _ in 0..self.choose_count() {
                self.actor_lines(&mut lines);
            }
        }
        lines
    }

    /// Chooses a number of operations, often 1: then no other change hides a miss.
    fn choose_count(&mut self) -> u64 {
        match self.rng.below(4) {
            0 | 1 => 1,
            2 => 1 + self.rng.below(4),
            _ => 1 + self.rng.below(12),
        }
    }

    fn change_mood(&mut self, lines: &mut Vec<String>) {
        let living = self.allows(Kind::Actors) || self.allows(Kind::Links);
        let mood = match self.rng.below(12) {
            0..=5 => Mood::Alone,
            6..=8 if living => Mood::Waiting,
            9..=10 if living => Mood::Busy,
            11 if self.allows(Kind::Launchers) => Mood::Launching,
            _ => Mood::Alone,
        };
        self.world.mood = mood;
        if let Some(how) = self.world.launcher.take() {
            lines.push(format!("0 kill launcher-{how}"));
        }
        match mood {
            Mood::Alone => {
                for slot in self.actors() {
                    self.world.alive[slot] = false;
                    lines.push(format!("0 kill actor-{slot}"));
                }
            }
            Mood::Waiting | Mood::Busy => {
                if self.actors().is_empty() {
                    self.start_actor(lines);
                }
            }
            Mood::Launching => {
                let how = *self.rng.pick(&["spawn", "shell"]);
                self.world.launcher = Some(how);
                lines.push(format!("0 launch {how}"));
            }
        }
    }

    fn actors(&self) -> Vec<usize> {
        (1..SLOTS).filter(|slot| self.world.alive[*slot]).collect()
    }

    fn listening(&self) -> Vec<usize> {
        let mut actors = self.actors();
        actors.retain(|slot| !self.world.stopped[*slot]);
        actors
    }

    fn start_actor(&mut self, lines: &mut Vec<String>) {
        let Some(free) = (1..SLOTS).find(|slot| !self.world.alive[*slot]) else {
            return;
        };
        let actors = self.listening();
        self.world.alive[free] = true;
        self.world.stopped[free] = false;
        if actors.is_empty() || self.rng.one_in(2) {
            self.world.opened[free] = Default::default();
            self.world.mapped[free] = Default::default();
            return lines.push(format!("0 start {free}"));
        }
        let parent = *self.rng.pick(&actors);
        self.world.opened[free] = self.world.opened[parent];
        self.world.mapped[free] = self.world.mapped[parent];
        lines.push(format!("{parent} fork {free}"));
    }

    /// Adds an operation of an actor, or starts, kills, stops or continues an actor.
    fn actor_lines(&mut self, lines: &mut Vec<String>) {
        let actors = self.actors();
        if self.listening().is_empty() || self.rng.one_in(12) {
            return self.start_actor(lines);
        }
        let slot = *self.rng.pick(&actors);
        if actors.len() > 1 && self.rng.one_in(15) {
            self.world.alive[slot] = false;
            return lines.push(format!("0 kill actor-{slot}"));
        }
        if self.world.stopped[slot] || self.allows(Kind::Actors) && self.rng.one_in(25) {
            let stopped = &mut self.world.stopped[slot];
            *stopped = !*stopped;
            let signal = if *stopped { "stop" } else { "continue" };
            return lines.push(format!("0 {signal} actor-{slot}"));
        }
        if self.allows(Kind::Links) && self.rng.one_in(8) {
            return self.hold_by_lost_link(slot, lines);
        }
        let operation = match self.allows(Kind::Actors) {
            true => self.actor_operation(slot),
            false => self.file_operation(),
        };
        lines.push(format!("{slot} {operation}"));
    }

    /// Makes an actor open a file with two names and unlink the name that it opened.
    fn hold_by_lost_link(&mut self, slot: usize, lines: &mut Vec<String>) {
        let (held, dir) = (self.rng.below(HELD), self.dir());
        let (one, two) = (format!("{dir}/one"), format!("{}/two{held}", self.dir()));
        lines.push(format!("{slot} write {one} 100 {}", self.next_unique()));
        lines.push(format!("{slot} link {one} {two}"));
        lines.push(format!("{slot} open {held} {one}"));
        lines.push(format!("{slot} unlink {one}"));
        if self.rng.one_in(2) {
            // A name that CRIU may need for the file.
            let (number, unique) = (1 + self.rng.below(60), self.next_unique());
            lines.push(format!("0 write {dir}/link_remap.{number} 9 {unique}"));
        }
    }

    fn next_unique(&mut self) -> u64 {
        self.made += 1;
        self.made
    }

    fn dir(&mut self) -> &'static str {
        let reached = (1 + self.turns / TURNS_PER_DIR).min(self.dirs.len());
        self.rng.pick::<&str>(&self.dirs[..reached])
    }

    fn removable_dir(&mut self) -> &'static str {
        self.rng.pick::<&str>(&DIRS[REMOVABLE])
    }

    /// A file that may not be there yet.
    fn new_file(&mut self) -> String {
        let file = format!("{}/{}", self.dir(), self.rng.pick(&NAMES));
        self.recent.truncate(RECENT - 1);
        self.recent.push_front(file.clone());
        file
    }

    /// Chooses a file, usually one of `recent`. It may not exist.
    fn file(&mut self) -> String {
        match self.recent.is_empty() || self.rng.one_in(6) {
            true => format!("{}/{}", self.dir(), self.rng.pick(&NAMES)),
            false => {
                let at = self.rng.below(self.recent.len() as u64) as usize;
                self.recent[at].clone()
            }
        }
    }

    /// Chooses the index of an actor's descriptor or mapping, usually an index in use.
    fn choose_held(&mut self, used: [bool; HELD as usize]) -> u64 {
        let any = self.rng.below(HELD);
        let used: Vec<u64> = (0..HELD).filter(|h| used[*h as usize]).collect();
        match used.is_empty() || self.rng.one_in(10) {
            true => any,
            false => *self.rng.pick(&used),
        }
    }

    /// An operation on files by their names.
    fn file_operation(&mut self) -> String {
        let (file, new, unique) = (self.file(), self.new_file(), self.next_unique());
        let size = *self
            .rng
            .pick(&[0, 9, 40, 4095, 4096, 8192, 20_000, 100_000]);
        let at = *self.rng.pick(&[0, 1, 100, 4000, 4096, 8000, 30_000]);
        let dir = self.dir();
        let removable = match dir {
            dir if DIRS[REMOVABLE].contains(&dir) => dir,
            _ => self.removable_dir(),
        };
        match self.rng.below(50) {
            0..=14 => format!("write {new} {size} {unique}"),
            15 => format!("append {file} 9 {unique}"),
            16..=18 => format!("patch {file} {at} 9 {unique}"),
            // Avoid the file's current size, which would change only its time.
            19 => format!("truncate {file} {}", unique * 7 % 90_001),
            20 => format!("append {file} 5000 {unique}"),
            21 => format!("patch {file} 1048576 9 {unique}"),
            22 => format!("symlink {file} {new}"),
            23 => format!("fifo {new}"),
            24..=25 => format!("mkdir {removable}"),
            26..=27 => format!("patch {file} 0 9 {unique}"),
            28 => format!("rmdir {removable}"),
            29 => format!("removetree {removable}"),
            30..=32 => format!("unlink {file}"),
            33..=35 => format!("rename {file} {new}"),
            36 => format!("rename {removable} {}", self.removable_dir()),
            37 => format!("exchange {file} {}", self.file()),
            38..=39 => format!("link {file} {new}"),
            40..=41 => format!("chmod {file} {}", 0o400 + self.rng.below(0o400)),
            42 => format!("chmod {removable} {}", 0o700 + self.rng.below(0o100)),
            43 => format!("chown {file} {} {}", self.rng.below(3), self.rng.below(3)),
            44 => format!("utimes {file} {}", 1_000_000 + unique),
            45 => format!("setxattr {file} user.k{} v{unique}", self.rng.below(3)),
            46 => format!("rmxattr {file} user.k{}", self.rng.below(3)),
            47 => format!("behind {file} {}", unique % 256),
            _ => format!("back {} {file} {dir}", self.rng.pick(&WAYS)),
        }
    }

    /// An operation of a process that lives on.
    fn actor_operation(&mut self, slot: usize) -> String {
        let (held, map) = (
            self.choose_held(self.world.opened[slot]),
            self.choose_held(self.world.mapped[slot]),
        );
        // The index for a new descriptor or mapping. If it is in use, the old one is replaced.
        let free = self.rng.below(HELD);
        let (file, dir, unique) = (self.file(), self.dir(), self.next_unique());
        let at = *self.rng.pick(&[0, 1, 100, 4000, 4096, 8000]);
        let number = self.rng.below(50);
        match number {
            0..=5 | 12..=13 => self.world.opened[slot][free as usize] = true,
            14..=16 => self.world.mapped[slot][free as usize] = true,
            _ => {}
        }
        match number {
            0..=5 => format!("open {free} {file}"),
            6..=8 => format!("heldwrite {held} {at} {unique}"),
            9 => format!("heldtruncate {held} {}", unique * 7 % 90_001),
            10 => format!("heldchmod {held} {}", 0o600 + self.rng.below(0o200)),
            11 => format!("close {held}"),
            12..=13 => format!("tmpfile {free} {dir} {unique}"),
            14..=15 => format!("map {free} {file}"),
            16 => format!("mapheld {free} {held}"),
            17..=19 => format!("scribble {map} {at} {unique}"),
            20 => format!("unmap {map}"),
            21..=23 => format!("memory {}", unique % 256),
            24..=25 => format!("own pipe {}", 1 + unique * 31 % 60_000),
            26 => format!("own pair {}", 1 + unique * 31 % 20_000),
            27 => format!("own memfd {}", unique % 50_000),
            28 => format!("own shared {}", unique % 256),
            29 => format!("own event {}", unique % 256),
            30 => format!("own lock {held}"),
            31 => format!("own seek {held} {at}"),
            32 => "own thread".into(),
            33 => "own unthread".into(),
            34 => format!("own listen {}", unique % 2),
            35 => format!("own recordlock {held}"),
            // A directory that is gone cannot be watched by a restored process.
            36 => format!(
                "own watch {}",
                self.rng.pick::<&str>(&DIRS[..REMOVABLE.start])
            ),
            37 => format!("own poll {unique}"),
            38 => format!("own alarm {unique}"),
            39 => format!("own terminal text{unique}"),
            40 => format!("own timer {unique}"),
            41 => format!("own mask {}", unique % 64),
            42 => format!("own datagrams {dir}/socket{}", unique % 3),
            43..=44 => format!("shm write s{} 9000 {unique}", unique % 3),
            45 => format!("shmmap {free} s{}", unique % 3),
            46 => format!("shm remove s{}", unique % 3),
            _ => self.file_operation(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_steps() {
        let steps = |seed| -> Vec<Vec<Step>> {
            let mut script = Script::new(seed, &[]);
            (0..300).map(|_| script.next_steps()).collect()
        };
        assert_eq!(steps(7), steps(7));
        assert_ne!(steps(7), steps(8));
    }
}
