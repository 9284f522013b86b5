//! A seeded model of a host that drives the book of incidents, with crashes between any two events.
//!
//! Beside the book, the model keeps each single incident as a bit. After each event, the mask must
//! equal the masking incidents of the state's ancestry. Each result must list the incidents that no
//! result has reported, and those that have hit its command.

use std::collections::BTreeSet;

use tidepool_proto::TurnNo;
use tidepool_proto::api::IncidentKind::{self, *};
use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::turn::TurnRecord;
use tidepool_scheduler_core::incident_book::*;

use crate::incident_book::write_turn;

const EVENTS: usize = 80;
const SHORT_SEEDS: u64 = 500;
const LONG_SEEDS: u64 = 100_000;
/// The kinds that occur, and whether they mask.
const SORTS: [(IncidentKind, bool); 6] = [
    (Failover, false),
    (SecondRun, false),
    (SecondRun, true),
    (HostShortage, true),
    (ConnectionCut, true),
    (ModelUnreachable, true),
];
/// The incident that only a client sees.
const SEEN: (IncidentKind, bool) = (Replay, true);

/// A deliberate mistake, which the model has to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A commit also counts the incidents as reported that came after its page.
    CommitReportsLateIncidents,
    /// `local.json` forgets that a failed commit may have landed.
    SaveTrustsFailure,
    NoCheckpointForMask,
}

/// A set of single incidents. Each bit is a place in [`Model::facts`].
type Facts = u128;
type Checked = Result<(), String>;

#[derive(Clone, Copy, Default)]
struct Truth {
    ancestry: Facts,
    /// No result has reported them.
    owed: Facts,
}

#[derive(Clone, Default)]
struct Checkpoint {
    mask: SavedMask,
    ancestry: Facts,
}

#[derive(Clone)]
struct Turn {
    record: TurnRecord,
    page: Page,
    checkpoint: Checkpoint,
    truth: Truth,
    /// The incidents that a caller reads in its result.
    delivers: Facts,
}

/// A command, or a call to a model.
#[derive(Clone, Copy)]
struct Work {
    began: Bookmark,
    hits: Facts,
}

struct Model {
    random: u64,
    bug: Option<Bug>,
    facts: Vec<(IncidentKind, bool)>,
    lifted: Facts,
    delivered: Facts,
    book: IncidentBook,
    truth: Truth,
    commands: Vec<Work>,
    calls: Vec<Work>,
    /// The daemon's copy of `local.json`, and that file with the truth that it has to hold.
    local: SavedBook,
    disk: (SavedBook, Truth),
    /// The store's newest turn, and the newest turn that the daemon knows of.
    head: Turn,
    known: TurnNo,
    checkpoints: Vec<Checkpoint>,
    /// The target of a rollback that no turn has recorded yet.
    rolled_back_to: Option<Checkpoint>,
    /// The turn whose commit the daemon waits for.
    under_way: Option<Turn>,
    /// The commits that nobody waits for, and that may still land.
    strays: Vec<Turn>,
    /// After a crash or a failed commit, a result may repeat an incident.
    may_repeat: bool,
}

fn write_first_turn(book: &mut IncidentBook, checkpoint: Checkpoint, truth: Truth) -> Turn {
    let (record, page) = write_turn(book, TurnNo(1), None);
    Turn {
        record,
        page,
        checkpoint,
        truth,
        delivers: 0,
    }
}

impl Model {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut book = IncidentBook::default();
        Self {
            random: seed,
            bug,
            facts: Vec::new(),
            lifted: 0,
            delivered: 0,
            head: write_first_turn(&mut book, Checkpoint::default(), Truth::default()),
            book,
            truth: Truth::default(),
            commands: Vec::new(),
            calls: Vec::new(),
            local: SavedBook::default(),
            disk: Default::default(),
            known: TurnNo(1),
            checkpoints: vec![Checkpoint::default()],
            rolled_back_to: None,
            under_way: None,
            strays: Vec::new(),
            may_repeat: false,
        }
    }

    fn draw_below(&mut self, limit: usize) -> usize {
        self.random = (self.random.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.random >> 33) as usize % limit
    }

    fn draw_checkpoint(&mut self) -> Checkpoint {
        let at = self.draw_below(self.checkpoints.len());
        self.checkpoints[at].clone()
    }

    fn select(&self, is_wanted: impl Fn(IncidentKind, bool) -> bool) -> Facts {
        let places = (0..).zip(&self.facts);
        let wanted = places.filter(|(_, (kind, masked))| is_wanted(*kind, *masked));
        wanted.fold(0, |all, (place, _): (u32, _)| all | (1 << place))
    }

    fn list(&self, facts: Facts) -> Vec<(IncidentKind, bool)> {
        let places = (0..self.facts.len()).filter(|place| (facts >> place) & 1 == 1);
        Vec::from_iter(places.map(|place| self.facts[place]))
    }

    fn add_to_ancestry(&mut self, sort: (IncidentKind, bool)) -> Facts {
        let fact = 1 << self.facts.len();
        self.facts.push(sort);
        self.truth.ancestry |= fact;
        fact
    }

    fn add_fact(&mut self, sort: (IncidentKind, bool)) {
        let fact = self.add_to_ancestry(sort);
        self.truth.owed |= fact;
        let all = self.commands.iter_mut().chain(&mut self.calls);
        all.for_each(|work| work.hits |= fact);
    }

    fn inherit_mask(&mut self, checkpoint: &Checkpoint) {
        let inherited = self.list(checkpoint.ancestry);
        for sort in SORTS.into_iter().chain([SEEN]) {
            if sort.1 && inherited.contains(&sort) {
                self.add_fact(sort);
            }
        }
    }

    fn take_step(&mut self) -> Checked {
        let work = Work {
            began: self.book.place_bookmark(),
            hits: 0,
        };
        let is_idle = self.under_way.is_none();
        match self.draw_below(32) {
            0..=3 => self.report(),
            4..=6 => self.commands.push(work),
            7 => self.calls.push(work),
            8 => self.answer_call(),
            9..=11 => self.land_stray(),
            12..=13 => self.adopt(),
            14 => self.fail_over(),
            15..=20 if !is_idle => self.end_commit(),
            _ if !is_idle => {}
            15..=23 => self.begin_commit()?,
            24..=27 => self.save(),
            28 => self.merge(),
            29 => self.note_seen(),
            30 => self.roll_back(),
            _ => self.fork(),
        }
        self.check_mask()
    }

    fn report(&mut self) {
        let (kind, masked) = SORTS[self.draw_below(SORTS.len())];
        self.book.note(Incident::new(kind, masked, ""));
        self.add_fact((kind, masked));
    }

    fn note_seen(&mut self) {
        self.book.note_seen(&Incident::new(SEEN.0, SEEN.1, ""));
        self.add_to_ancestry(SEEN);
    }

    fn merge(&mut self) {
        let theirs = self.draw_checkpoint();
        self.book.merge(&theirs.mask);
        self.inherit_mask(&theirs);
    }

    fn answer_call(&mut self) {
        let Some(call) = self.calls.pop() else { return };
        self.book.note_model_answer(call.began);
        let failures = self.select(|kind, _| kind == ModelUnreachable) & self.truth.ancestry;
        if call.hits & failures == 0 {
            self.lifted |= failures;
            self.truth.ancestry &= !failures;
            self.truth.owed &= !failures;
        }
    }

    fn save(&mut self) {
        if self.book.save_over(&mut self.local, self.known) {
            let mut json = serde_json::json!(self.local);
            if self.bug == Some(Bug::SaveTrustsFailure) {
                json["untold"]["after"] = self.known.0.into();
            }
            self.disk.0 = serde_json::from_value(json).unwrap();
        }
        self.disk.1 = self.truth;
    }

    fn begin_commit(&mut self) -> Checked {
        self.known = self.head.record.turn;
        let at = self.draw_below(self.commands.len() + 1);
        let command = (at < self.commands.len()).then(|| self.commands.remove(at));
        let is_read = command.is_some() && self.draw_below(4) > 0;
        let end = command.map(|command| CommandEnd {
            began: command.began,
            own: Incidents::default(),
            is_read,
        });
        let (record, page) = write_turn(&mut self.book, self.known.next(), end.as_ref());
        if let Some(command) = command {
            let due = self.truth.owed | (command.hits & self.truth.ancestry);
            self.check_result(&record.evidence.list_incidents(), due)?;
        }
        let mut checkpoint = (self.rolled_back_to.clone()).unwrap_or(self.head.checkpoint.clone());
        // Other turns capture nothing, such as a model's answer or a journaled result.
        if self.draw_below(3) > 0 {
            checkpoint.ancestry = self.truth.ancestry;
            let is_due = page.needs_checkpoint(&checkpoint.mask);
            if (is_due && self.bug != Some(Bug::NoCheckpointForMask)) || self.draw_below(2) == 0 {
                checkpoint.mask = page.save_mask();
            }
        }
        let delivers = if is_read { self.truth.owed } else { 0 };
        let lasting = self.select(|kind, masked| masked && kind != ModelUnreachable);
        let truth = Truth {
            ancestry: self.truth.ancestry | (checkpoint.ancestry & lasting),
            owed: self.truth.owed & !delivers,
        };
        self.under_way = Some(Turn {
            record,
            page,
            checkpoint,
            truth,
            delivers,
        });
        Ok(())
    }

    /// The store takes a turn only as the successor of its newest turn.
    fn land(&mut self, turn: &Turn) -> bool {
        let fits = turn.record.turn == self.head.record.turn.next();
        if fits {
            // A caller who misses the result gets it from the journal.
            self.delivered |= turn.delivers;
            self.truth.owed &= !turn.delivers;
            self.checkpoints.push(turn.checkpoint.clone());
            (self.head, self.rolled_back_to) = (turn.clone(), None);
        }
        fits
    }

    fn land_stray(&mut self) {
        if let Some(turn) = self.strays.pop() {
            self.land(&turn);
        }
    }

    fn end_commit(&mut self) {
        let mut turn = self.under_way.take().unwrap();
        if self.draw_below(4) == 0 || !self.land(&turn) {
            self.may_repeat = true;
            return self.strays.push(turn);
        }
        self.known = turn.record.turn;
        if self.bug == Some(Bug::CommitReportsLateIncidents) && turn.delivers != 0 {
            let end = CommandEnd {
                is_read: true,
                ..CommandEnd::default()
            };
            turn.page = self.book.write_page(self.known, Some(&end));
        }
        self.book.note_commit(&turn.page);
        if self.local.outlasts(self.known) {
            self.save();
        }
    }

    /// The daemon dies, possibly just after its commit has landed, and the next daemon takes over.
    fn adopt(&mut self) {
        self.strays.extend(self.under_way.take());
        if self.draw_below(2) == 0 {
            self.land_stray();
        }
        let (head, (saved, on_disk)) = (&self.head, &self.disk);
        self.book = IncidentBook::adopt(saved, &head.checkpoint.mask, &head.record);
        self.truth = Truth {
            ancestry: on_disk.ancestry | head.truth.ancestry,
            owed: (on_disk.owed | head.truth.owed) & !self.delivered & !self.lifted,
        };
        self.local = saved.clone();
        // A lifted incident may come back, if no turn has recorded its end for certain.
        if self.book.mask().find(ModelUnreachable).is_none() {
            self.truth.ancestry &= !self.lifted;
        }
        self.resume_commands();
    }

    fn fail_over(&mut self) {
        if let Some(turn) = self.under_way.take().filter(|_| self.draw_below(2) == 0) {
            self.land(&turn);
        }
        self.book = IncidentBook::restore(&self.head.checkpoint.mask, &self.head.record);
        self.truth = self.head.truth;
        self.truth.owed &= !self.delivered;
        self.resume_commands();
        self.start_instance();
    }

    fn resume_commands(&mut self) {
        let masking = self.select(|_, masked| masked);
        for command in &mut self.commands {
            command.began = Bookmark::default();
            command.hits &= masking;
        }
        self.calls.clear();
        (self.known, self.rolled_back_to, self.may_repeat) = (self.head.record.turn, None, true);
    }

    /// A new instance has a new epoch, which fences all earlier commits.
    fn start_instance(&mut self) {
        self.strays.clear();
        self.known = self.head.record.turn;
        (self.local, self.disk) = Default::default();
        self.save();
    }

    fn branch(&mut self, newest: TurnNo) -> Checkpoint {
        let checkpoint = self.draw_checkpoint();
        self.book = IncidentBook::branch(&checkpoint.mask, newest);
        (self.truth, self.may_repeat) = (Truth::default(), false);
        self.commands.clear();
        self.calls.clear();
        self.inherit_mask(&checkpoint);
        checkpoint
    }

    fn roll_back(&mut self) {
        self.rolled_back_to = Some(self.branch(self.head.record.turn));
        self.start_instance();
    }

    /// The model goes on with the fork.
    fn fork(&mut self) {
        let checkpoint = self.branch(TurnNo(1));
        self.head = write_first_turn(&mut self.book, checkpoint, self.truth);
        self.rolled_back_to = None;
        self.start_instance();
    }

    fn check_mask(&self) -> Checked {
        let masking = self
            .list(self.truth.ancestry)
            .into_iter()
            .filter(|own| own.1);
        let expected = BTreeSet::from_iter(masking.map(|(kind, _)| kind.name()));
        let found = BTreeSet::from_iter(self.book.mask().iter().map(|own| own.kind.name()));
        if found != expected {
            return Err(format!("the mask is {found:?}, and not {expected:?}"));
        }
        Ok(())
    }

    fn check_result(&self, listed: &Incidents, due: Facts) -> Checked {
        let due = self.list(due);
        for (kind, masked) in &due {
            if listed.find(*kind).is_none_or(|own| *masked && !own.masked) {
                return Err(format!("a result lacks {kind:?}: {listed:?}"));
            }
        }
        let is_needless = |own: &&Incident| !due.contains(&(own.kind, own.masked));
        match listed.iter().find(is_needless) {
            Some(own) if !self.may_repeat => Err(format!("a result repeats {own:?}")),
            _ => Ok(()),
        }
    }
}

/// Returns the first violation, with the seed and the event that lead to it.
fn find_violation(seeds: u64, bug: Option<Bug>) -> Option<String> {
    (0..seeds).find_map(|seed| {
        let mut model = Model::new(seed, bug);
        (0..EVENTS).find_map(|event| {
            let has_room = model.facts.len() + SORTS.len() < Facts::BITS as usize;
            let violation = has_room.then(|| model.take_step())?.err()?;
            Some(format!("seed {seed}, event {event}: {violation}"))
        })
    })
}

#[test]
fn mask_equals_the_ancestry_and_each_incident_reaches_a_result() {
    let is_long = std::env::var_os("TIDEPOOL_LONG").is_some();
    let seeds = if is_long { LONG_SEEDS } else { SHORT_SEEDS };
    assert_eq!(find_violation(seeds, None), None);
}

#[test]
fn model_finds_each_deliberate_bug() {
    for bug in [
        Bug::CommitReportsLateIncidents,
        Bug::SaveTrustsFailure,
        Bug::NoCheckpointForMask,
    ] {
        let found = find_violation(LONG_SEEDS, Some(bug));
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "the model misses {bug:?}");
    }
}
