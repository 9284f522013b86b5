//! The ledger's promise as a model. A seed draws commands, a process beside them, retries with new
//! ids, opposite writes, hang-ups, decisions, rollbacks, forks, transactions and failovers. The
//! judge is a server that knows which piece of work each request belongs to.
//!
//! `TIDEPOOL_LEDGER_SEEDS=FIRST..END` chooses other seeds.

mod judge;
mod world;

use tidepool_store_testing::rng::Rng;

use self::judge::{Flavor, Work};
use self::world::{Outcome, World};
use super::{Admission, Aftermath, Book, Start, select_inherited, tests::build_entry};

const STEPS: usize = 12;
const MAX_RETRIES: usize = 3;

/// The sandbox has died, and is restored from its newest checkpoint.
struct Failover;

/// An agent that runs commands, and the faults that meet it.
struct Driver {
    world: World,
    random: Rng,
    /// The commands that had begun after each checkpoint, for an agent that repeats them.
    history: Vec<(usize, Vec<Work>)>,
    has_heartbeat: bool,
    /// Its programs do nothing but set and clear flags, and most of them look first.
    has_only_flags: bool,
    last_id: u64,
}

impl Driver {
    fn draw_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn draw_work(&mut self) -> Work {
        use Flavor::*;
        let flavors = [
            Plain, Plain, IdInBody, IdInPath, NameInPath, SetFlag, SetFlag, ClearFlag,
        ];
        let (flavors, places, looking) = if self.has_only_flags {
            (&[SetFlag, ClearFlag][..], 2, 70)
        } else {
            (&flavors[..], 3, 30)
        };
        Work {
            id: self.draw_id(),
            flavor: *self.random.pick(flavors).unwrap(),
            place: self.random.below(places),
            is_kept: self.random.chance(80),
            looks_first: self.random.chance(looking),
        }
    }

    fn attempt(&mut self, work: Work, commands: &[&str]) -> Result<Outcome, Failover> {
        let (attempt, dies) = (self.draw_id(), self.random.chance(6));
        let is_answered = self.random.chance(if dies { 50 } else { 97 });
        let arrives = is_answered || self.random.chance(70);
        let outcome = (self.world).write(work, attempt, commands, (arrives, is_answered));
        if dies { Err(Failover) } else { Ok(outcome) }
    }

    /// The process beside the commands sends its next beat. A restored one counts anew.
    fn beat(&mut self, commands: &[&str]) -> Result<(), Failover> {
        if self.has_heartbeat && self.random.chance(30) {
            let work = Work::of_beat(self.world.state.beats);
            let outcome = self.attempt(work, commands)?;
            self.world.state.beats += u64::from(!matches!(outcome, Outcome::Refused));
        }
        Ok(())
    }

    /// Runs a command from the step at which its sandbox is. Returns the step that was refused.
    fn run_steps(&mut self, key: &str, works: &[Work]) -> Result<Option<usize>, Failover> {
        while let Some(&work) = works.get(self.world.state.step) {
            self.beat(&[key])?;
            let is_done = work.looks_first && self.world.server.shows_effect(work);
            if !is_done && self.attempt(work, &[key])? == Outcome::Refused {
                return Ok(Some(self.world.state.step));
            }
            self.world.state.step += 1;
            if self.random.chance(10) {
                self.world.take_checkpoint();
            }
        }
        if self.random.chance(15) {
            Err(Failover)
        } else {
            Ok(None)
        }
    }

    /// Runs a command under one key, over any failovers.
    fn run_command(&mut self, works: &[Work]) -> Option<usize> {
        let key = format!("k{}", self.draw_id());
        loop {
            match self.run_steps(&key, works) {
                Ok(refused) => {
                    // Many programs print a refusal, and end with 0.
                    let has_succeeded = refused.is_none() || self.random.chance(50);
                    self.world.end_command(&key, has_succeeded);
                    return refused;
                }
                Err(Failover) => self.world.fail_over(),
            }
        }
    }

    /// The agent tries a refused command again: all of it, if a restore has caused the refusal.
    fn run_task(&mut self, mut works: Vec<Work>) {
        let mut repeated = Vec::<Work>::new();
        for _ in 0..=MAX_RETRIES {
            let Some(refused) = self.run_command(&works) else {
                break;
            };
            if self
                .world
                .waits_since_restore(works[refused], &works[..refused])
            {
                repeated.extend(
                    works[..refused]
                        .iter()
                        .filter(|w| self.world.server.guard(**w)),
                );
            } else {
                works.drain(..refused);
            }
        }
        for work in repeated {
            self.world.server.release(work);
        }
        if self.random.chance(50) {
            self.world.decide(self.random.chance(70));
        }
    }

    fn run_new_task(&mut self) {
        let works = Vec::from_iter((0..self.random.between(1, 3)).map(|_| self.draw_work()));
        self.history
            .push((self.world.count_checkpoints(), works.clone()));
        self.run_task(works);
    }

    /// Goes back, in place or in a fork. The agent may then do the lost work again.
    fn go_back(&mut self, is_fork: bool) {
        let target = self.random.below(self.world.count_checkpoints() as u64) as usize;
        let target = self.world.find_end_of_command(target);
        if is_fork {
            self.world.fork(target);
            self.history
                .retain(|(checkpoints, _)| *checkpoints > target);
        } else {
            self.world.roll_back(target);
        }
        let lost = self
            .history
            .iter()
            .filter(|(checkpoints, _)| *checkpoints == target + 1);
        for works in Vec::from_iter(lost.map(|(_, works)| works.clone())) {
            if self.random.chance(70) {
                self.run_task(works);
            }
        }
    }

    /// Defers some writes, with rollbacks that may undo each other.
    fn run_transaction(&mut self) {
        let begin = self.world.begin_transaction();
        for _ in 0..self.random.between(1, 4) {
            if self.random.chance(40) {
                let last = self.world.count_checkpoints() as u64 - 1;
                let target = self.random.between(begin as u64, last) as usize;
                self.world.roll_back(self.world.find_end_of_command(target));
            } else {
                let work = Work {
                    flavor: Flavor::Plain,
                    ..self.draw_work()
                };
                self.run_command(&[work]);
            }
        }
        if self.random.chance(70) {
            self.world.commit_transaction();
        } else {
            self.world.abort_transaction(begin);
        }
    }

    fn take_step(&mut self) {
        match self.random.below(20) {
            0 => self.go_back(false),
            1 => self.go_back(true),
            2 => self.run_transaction(),
            3 | 4 => self.world.decide(self.random.chance(50)),
            5 => self.world.fail_over(),
            6..=8 => self
                .beat(&[])
                .unwrap_or_else(|Failover| self.world.fail_over()),
            _ => self.run_new_task(),
        }
    }
}

fn run_seed(seed: u64) -> World {
    let mut driver = Driver {
        world: World::new(),
        random: Rng::new(seed, 0),
        history: Vec::new(),
        has_heartbeat: seed.is_multiple_of(2),
        has_only_flags: seed.is_multiple_of(3),
        last_id: 0,
    };
    // A heartbeat begins while no command runs.
    if driver.has_heartbeat {
        driver.world.write(Work::of_beat(0), 0, &[], (true, true));
        driver.world.state.beats = 1;
    }
    for _ in 0..STEPS {
        driver.take_step();
    }
    driver.world
}

#[test]
fn no_history_doubles_or_swallows_a_write() {
    let seeds = std::env::var("TIDEPOOL_LEDGER_SEEDS").unwrap_or("0..1000".into());
    let (first, end) = seeds.split_once("..").expect("seeds are FIRST..END");
    let (mut failures, mut outcomes) = (Vec::new(), [0; 3]);
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let world = run_seed(seed);
        for (sum, count) in outcomes.iter_mut().zip(world.outcomes) {
            *sum += count;
        }
        if let Some(violation) = world.server.violations.first() {
            println!("seed {seed}: {violation}");
            failures.push((world.log.len(), seed, world.log));
        }
    }
    let [sent, replayed, refused] = outcomes;
    println!("{sent} writes were sent, {replayed} replayed and {refused} refused");
    if let Some((_, seed, log)) = failures.iter().min() {
        panic!(
            "{} seeds fail; seed {seed}:\n{}",
            failures.len(),
            log.join("\n")
        );
    }
    // A ledger that refuses everything would keep the promise too.
    assert!(replayed > 0 && sent > refused);
}
