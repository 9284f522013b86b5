//! Seeded histories of uses, rules, outages, leaders and wrong clocks, with the real commands and
//! the real decisions. The test alone knows the true time.

use bytes::Bytes;
use tidepool_proto::wire::request;
use tidepool_proto::{DomainId, SandboxId};
use tidepool_store_state_machine::agreed_time::{
    AgreedTime, ClockReading, ClockWatch, Clocks, LONGEST_GAP_MS,
};
use tidepool_store_state_machine::deadline::PAUSE_MS;
use tidepool_store_state_machine::expiry::{Ages, ImageLifetimes, ImageStep, ImageUse};
use tidepool_store_state_machine::op::{self, Op};
use tidepool_store_state_machine::rest::Rest;
use tidepool_store_state_machine::retention::{
    Expiry, Keep, RetentionRules, Rule, SandboxHistory, Scope,
};
use tidepool_store_state_machine::rule_changes::RuleChanges;
use tidepool_store_state_machine::{Command, GroupKind, SandboxState, apply, keys};
use tidepool_store_testing::rng::Rng;

use crate::common::Memory;

const START_MS: u64 = 1_800_000_000_000;
const STEP_MS: u64 = 2000;
const DAY_MS: i64 = 86_400_000;
const LIFETIMES_MS: [u64; 4] = [0, 20_000, 300_000, 1_200_000];
const CLOCK_ERRORS_MS: [i64; 7] = [0, 0, 30_000, -90_000, 400_000, 40 * DAY_MS, -40 * DAY_MS];

#[derive(Clone, Copy, PartialEq)]
enum Decision {
    Present,
    /// The leader trusts its own wall clock, knows no use of a stopped sandbox, and never pauses.
    OfRelease07,
}

#[derive(Default)]
struct Node {
    is_down: bool,
    error_ms: i64,
    watch: ClockWatch,
}

/// A stopped sandbox, or an image.
struct Thing {
    number: u8,
    is_image: bool,
    used_ms: u64,
}

impl Thing {
    fn id(&self) -> Bytes {
        vec![self.number; 16].into()
    }

    fn name(&self) -> String {
        format!("thing-{}", self.number)
    }
}

struct World {
    decision: Decision,
    now_ms: u64,
    nodes: Vec<Node>,
    leader: usize,
    shard: Memory,
    meta: Memory,
    rules: RetentionRules,
    lifetime_ms: u64,
    /// The time of each change of the rule, and the lifetime before it.
    changes: Vec<(u64, u64)>,
    served_ms: u64,
    outage_end_ms: u64,
    things: Vec<Thing>,
    made: u8,
    deleted: u64,
}

impl World {
    fn new(decision: Decision, nodes: usize) -> Self {
        Self {
            decision,
            now_ms: START_MS,
            nodes: (0..nodes).map(|_| Node::default()).collect(),
            leader: 0,
            shard: Memory::default(),
            meta: Memory::default(),
            rules: RetentionRules::default(),
            lifetime_ms: 0,
            changes: Vec::new(),
            served_ms: START_MS,
            outage_end_ms: START_MS,
            things: Vec::new(),
            made: 0,
            deleted: 0,
        }
    }

    fn uptime_ms(&self) -> u64 {
        self.now_ms - START_MS
    }

    fn read_clocks(&self, node: usize) -> Option<ClockReading> {
        let node = &self.nodes[node];
        (!node.is_down).then(|| ClockReading {
            wall_ms: self.now_ms.saturating_add_signed(node.error_ms),
            agreed: node.watch.read_time(self.uptime_ms()),
        })
    }

    fn read_time(&self) -> Option<AgreedTime> {
        let clocks = self.read_clocks(self.leader)?;
        match self.decision {
            Decision::Present => clocks.agreed,
            Decision::OfRelease07 => Some(AgreedTime {
                earliest_ms: clocks.wall_ms,
                latest_ms: clocks.wall_ms,
                steady_ms: u64::MAX,
                ..AgreedTime::default()
            }),
        }
    }

    /// Lets time pass and the nodes compare their clocks. Returns whether the store has a leader.
    fn advance(&mut self) -> bool {
        self.now_ms += STEP_MS;
        let (all, uptime_ms) = (0..self.nodes.len(), self.uptime_ms());
        for own in all.clone() {
            if let Some(ClockReading { wall_ms, .. }) = self.read_clocks(own) {
                let others = all.clone().filter(|other| *other != own);
                let others = &Vec::from_iter(others.map(|other| self.read_clocks(other)));
                self.nodes[own].watch.observe(Clocks {
                    uptime_ms,
                    wall_ms,
                    others,
                });
            }
        }
        let running = Vec::from_iter(all.filter(|node| !self.nodes[*node].is_down));
        if running.len() <= self.nodes.len() / 2 {
            return false;
        }
        if !running.contains(&self.leader) {
            self.leader = running[0];
        }
        let longest_ms = if self.nodes.len() == 1 {
            STEP_MS
        } else {
            LONGEST_GAP_MS
        };
        if self.now_ms - self.served_ms > longest_ms {
            self.outage_end_ms = self.now_ms;
        }
        self.served_ms = self.now_ms;
        true
    }

    fn propose(&mut self, group: GroupKind, op: Op) {
        let mut command = Command::new(self.read_clocks(self.leader).unwrap().wall_ms, op);
        if self.decision == Decision::Present && command.writes_age() {
            command = command.stamp(self.read_time().map(|time| time.latest_ms));
        }
        let state = match group {
            GroupKind::Meta => &mut self.meta,
            GroupKind::Shard => &mut self.shard,
        };
        let outcome = apply(group, state, &command);
        outcome.result.unwrap();
        state.write(outcome.writes);
    }

    fn set_rule(&mut self, lifetime_ms: u64) {
        self.rules.insert_rule(Rule {
            scope: Scope::All,
            keep: Keep::default(),
            auto: true,
            expire: Expiry {
                stopped_ms: lifetime_ms,
                images_ms: lifetime_ms,
                ..Expiry::default()
            },
        });
        let rules = self.rules.encode().into();
        let set = Op::SetRetentionRules(request::SetRetentionRules { rules });
        self.propose(GroupKind::Meta, set);
        self.rules.version += 1;
        self.changes.push((self.now_ms, self.lifetime_ms));
        self.lifetime_ms = lifetime_ms;
    }

    fn add_thing(&mut self, is_image: bool) {
        self.made += 1;
        let thing = Thing {
            number: self.made,
            is_image,
            used_ms: self.now_ms,
        };
        if is_image {
            let put = request::PutImage {
                name: thing.name(),
                ..Default::default()
            };
            self.propose(GroupKind::Meta, Op::PutImage(put));
        } else {
            let create = request::CreateSandbox {
                id: thing.id(),
                name: thing.name(),
                ..Default::default()
            };
            self.propose(GroupKind::Shard, Op::CreateSandbox(create));
            let (sandbox, epoch) = (thing.id(), 1);
            let stop = Op::MarkStopped(request::MarkStopped { sandbox, epoch });
            self.propose(GroupKind::Shard, stop);
        }
        self.things.push(thing);
    }

    fn load_rest(&self, thing: &Thing) -> (SandboxHistory, Rest) {
        let id = SandboxId([thing.number; 16]);
        let state = SandboxState::decode(&self.shard.0[&keys::sandbox(&id)]).unwrap();
        let history = SandboxHistory {
            id,
            name: thing.name(),
            domain: None,
            labels: Default::default(),
            changes: state.count_edits(),
            head: None,
            checkpoints: Vec::new(),
        };
        (
            history,
            Rest::load(&self.shard, &id, &state).unwrap().unwrap(),
        )
    }

    fn use_thing(&mut self, at: usize) {
        self.things[at].used_ms = self.now_ms;
        let thing = &self.things[at];
        if thing.is_image {
            let (name, forget) = (thing.name(), true);
            return self.propose(
                GroupKind::Meta,
                Op::MarkImage(op::MarkImage { name, forget }),
            );
        }
        let expire = self.rules.rules.first().map(|rule| rule.expire);
        let now_ms = self.read_time().map(|time| time.latest_ms);
        let (sandbox, rest) = (thing.id(), self.load_rest(thing).1);
        if let Some(lasts_ms) = rest.plan_use(&expire.unwrap_or_default(), now_ms) {
            self.propose(
                GroupKind::Shard,
                Op::MarkUse(op::MarkUse { sandbox, lasts_ms }),
            );
        }
    }

    fn plan_image(&self, thing: &Thing, changes: &RuleChanges, time: &AgreedTime) -> Option<Op> {
        let name = thing.name();
        let ages = Ages::load(&self.meta, &keys::image_ages(&name)).unwrap();
        let lifetimes = ImageLifetimes::find(&DomainId::default(), &self.rules, changes);
        let mark = |name, forget| Op::MarkImage(op::MarkImage { name, forget });
        match lifetimes.plan_step(&ages, ImageUse::Unused { ago_ms: 0 }, Some(time)) {
            ImageStep::Wait => None,
            ImageStep::Forget => Some(mark(name, true)),
            ImageStep::MarkUnused => Some(mark(name, false)),
            ImageStep::Expire { used_ms } => {
                Some(Op::ExpireImage(op::ExpireImage { name, used_ms }))
            }
        }
    }

    fn plan_sandbox(&self, thing: &Thing, changes: &RuleChanges, time: &AgreedTime) -> Option<Op> {
        let (sandbox, (history, rest)) = (thing.id(), self.load_rest(thing));
        let lifetimes = rest.find_lifetimes(&history, &self.rules, changes);
        match (lifetimes.find_wait_ms(rest.since_ms, time)?, rest.since_ms) {
            (0, Some(stopped_ms)) => Some(Op::ExpireSandbox(op::ExpireSandbox {
                sandbox,
                edits: history.changes,
                stopped_ms,
            })),
            (_, None) => Some(Op::MarkUse(op::MarkUse {
                sandbox,
                lasts_ms: 0,
            })),
            _ => None,
        }
    }

    /// Makes the leader's pass.
    fn expire_things(&mut self) -> Result<(), String> {
        let Some(time) = self.read_time() else {
            return Ok(());
        };
        let changes = RuleChanges::load(&self.meta).unwrap();
        if changes.lacks_time(time.latest_ms) {
            self.propose(GroupKind::Meta, Op::MarkRules(op::MarkRules {}));
        }
        for thing in std::mem::take(&mut self.things) {
            let (group, planned) = if thing.is_image {
                (GroupKind::Meta, self.plan_image(&thing, &changes, &time))
            } else {
                (GroupKind::Shard, self.plan_sandbox(&thing, &changes, &time))
            };
            if matches!(planned, Some(Op::ExpireImage(_) | Op::ExpireSandbox(_))) {
                self.check_deletion(&thing)?;
                self.deleted += 1;
            } else {
                self.things.push(thing);
            }
            if let Some(op) = planned {
                self.propose(group, op);
            }
        }
        Ok(())
    }

    fn check_deletion(&self, thing: &Thing) -> Result<(), String> {
        let idle_ms = self.now_ms - thing.used_ms;
        let is_due = |lifetime_ms| (1..=idle_ms).contains(&lifetime_ms);
        let is_recent = |at_ms| self.now_ms - at_ms < self.lifetime_ms.min(PAUSE_MS);
        let is_hasty = |(at_ms, before_ms): &(u64, u64)| is_recent(*at_ms) && !is_due(*before_ms);
        let fault = match () {
            () if !is_due(self.lifetime_ms) => "before its time",
            () if is_recent(self.outage_end_ms) => "right after an outage",
            () if self.changes.iter().any(is_hasty) => "right after a change",
            () => return Ok(()),
        };
        Err(format!(
            "{} went {fault}, idle for {idle_ms} ms",
            thing.name()
        ))
    }

    fn draw_faults(&mut self, rng: &mut Rng) {
        let count = self.nodes.len();
        let is_blackout = rng.below(1000) == 0;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if node.is_down {
                node.is_down = !rng.chance(8);
            } else if is_blackout || rng.below(500) == 0 {
                node.is_down = true;
                node.watch = ClockWatch::new(node.watch.lone_clock().clone());
            }
            // A lone node needs a right clock at its first start.
            let may_be_wrong = at < count / 2 || (count == 1 && self.made > 0);
            if may_be_wrong && rng.below(200) == 0 {
                node.error_ms = *rng.pick(&CLOCK_ERRORS_MS).unwrap();
            }
        }
        if rng.chance(3) {
            self.leader = rng.below(count as u64) as usize;
        }
    }

    fn draw_requests(&mut self, rng: &mut Rng) {
        if rng.below(150) == 0 {
            self.set_rule(*rng.pick(&LIFETIMES_MS).unwrap());
        }
        if self.things.len() < 5 && self.made < u8::MAX && rng.chance(5) {
            self.add_thing(rng.chance(50));
        }
        if !self.things.is_empty() && rng.chance(4) {
            self.use_thing(rng.below(self.things.len() as u64) as usize);
        }
    }
}

/// Returns the number of deletions.
fn run_seed(seed: u64, decision: Decision) -> Result<u64, String> {
    let mut rng = Rng::new(seed, 0);
    let mut world = World::new(decision, [1, 3, 5][seed as usize % 3]);
    for _ in 0..1500 {
        world.draw_faults(&mut rng);
        if world.advance() {
            world.draw_requests(&mut rng);
            world.expire_things()?;
        }
    }
    world.nodes.iter_mut().for_each(|node| node.is_down = false);
    // A lone node follows a wrong clock in the end, and its stamps may then lie in the future.
    let mut rests_ms = vec![0];
    if let [lone] = &mut world.nodes[..] {
        lone.error_ms = 0;
        rests_ms.push(400 * DAY_MS.unsigned_abs());
    }
    world.advance();
    world.set_rule(LIFETIMES_MS[2]);
    for rest_ms in rests_ms {
        world.now_ms += rest_ms;
        for _ in 0..(PAUSE_MS + LIFETIMES_MS[2]) / STEP_MS {
            world.advance();
            world.expire_things()?;
            if world.things.is_empty() {
                return Ok(world.deleted);
            }
        }
    }
    Err(format!("{} never goes", world.things[0].name()))
}

#[test]
fn nothing_goes_before_its_true_time_or_in_a_pause_and_all_goes_in_the_end() {
    let seeds = if std::env::var_os("TIDEPOOL_LONG").is_some() {
        6000
    } else {
        600
    };
    let run = |seed| run_seed(seed, Decision::Present).unwrap_or_else(|e| panic!("{seed}: {e}"));
    assert!((0..seeds).map(run).sum::<u64>() > 5 * seeds);
}

#[test]
fn decision_of_the_last_release_fails_in_each_way() {
    let faults = (0..60).filter_map(|seed| run_seed(seed, Decision::OfRelease07).err());
    let faults = Vec::from_iter(faults).join("\n");
    for fault in ["before its time", "after an outage", "after a change"] {
        assert!(faults.contains(fault), "{fault}: {faults}");
    }
}
