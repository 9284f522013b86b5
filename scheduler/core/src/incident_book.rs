//! The book of one instance's incidents. It alone writes the mask, passes it on, and decides which
//! result reports an incident. The host's `sandbox/incidents.rs` drives it.
//! See `docs/design/118-book-of-incidents.md`.
//!
//! The book has three encodings, whose contents no other file can change: [`SavedBook`] in
//! `local.json`, [`SavedMask`] in a checkpoint, and a [`Page`] in each turn's record.

use serde::{Deserialize, Serialize};
use tidepool_proto::TurnNo;
use tidepool_proto::api::{Incident, IncidentKind, Incidents};
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::turn_notes::TurnNote;

/// The only kind that can leave a mask again: an answer of a model lifts it.
const LIFTABLE: IncidentKind = IncidentKind::ModelUnreachable;

/// A place in the order of one book's incidents. The default lies before all of them, and stands
/// for a command that has begun before the book was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bookmark(u64);

/// The outcome of the host's search for incidents that nobody has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Look {
    Complete,
    /// The search was skipped, or has failed.
    Missed,
}

/// The end of a command, whose turn has a result.
#[derive(Debug, Clone, Default)]
pub struct CommandEnd {
    pub began: Bookmark,
    /// The incidents that concern only this result, and not the state.
    pub own: Incidents,
    /// A caller reads the incidents in the result, so that no later result has to repeat them.
    pub is_read: bool,
}

/// The mask in the notes of a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedMask(Incidents);

impl SavedMask {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The book in `local.json`, for the next daemon.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedBook {
    #[serde(rename = "untold")]
    unreported: SavedList,
    mask: Incidents,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct SavedList {
    incidents: Incidents,
    /// The record of each later turn has this list, or has reported it.
    after: TurnNo,
}

impl SavedBook {
    /// Returns whether an adoption after this turn would still take unreported incidents from here.
    pub fn outlasts(&self, turn: TurnNo) -> bool {
        turn <= self.unreported.after && !self.unreported.incidents.is_empty()
    }
}

/// The part of the book that one turn commits. Incidents that come later belong to the next turn.
#[derive(Debug, Clone)]
pub struct Page {
    mask: Incidents,
    incidents: Incidents,
    /// Some of the incidents are still unreported after this turn.
    leaves_unreported: bool,
    /// The commit reports all incidents up to this place.
    reports_up_to: Bookmark,
    newest: Bookmark,
}

impl Page {
    /// Returns whether the turn needs a checkpoint, even if nothing has changed inside.
    pub fn needs_checkpoint(&self, previous: &SavedMask) -> bool {
        self.mask != previous.0
    }

    pub fn save_mask(&self) -> SavedMask {
        SavedMask(self.mask.clone())
    }

    /// Writes the page into a record that has its result already.
    pub fn add_to(&self, record: &mut TurnRecord) {
        record.evidence.add_incidents(&self.incidents);
        record.evidence.add_mask(&self.mask);
        if self.leaves_unreported && record.result.is_some() {
            record.evidence.add_note(&TurnNote::Untold);
        }
    }
}

/// The default is the book of a new sandbox.
#[derive(Debug, Clone, Default)]
pub struct IncidentBook {
    mask: Incidents,
    /// The newest harmless and the newest masked incident of each kind, oldest first.
    entries: Vec<(Bookmark, Incident)>,
    newest: Bookmark,
    /// A result has reported the entries up to this place.
    reported: Bookmark,
    /// The store has the entries up to this place.
    committed: Bookmark,
    /// The highest turn that the store may have, even if its commit has seemed to fail.
    last_turn: TurnNo,
}

impl IncidentBook {
    /// Opens the book of a fork or a rollback, whose first result reports the whole mask. `newest`
    /// is the newest turn of the sandbox that gets the book.
    pub fn branch(checkpoint: &SavedMask, newest: TurnNo) -> Self {
        Self::open(Incidents::default(), checkpoint.0.clone(), newest)
    }

    /// Opens the book of an instance that goes on from the newest turn and its checkpoint.
    pub fn restore(checkpoint: &SavedMask, newest: &TurnRecord) -> Self {
        let mask = join_masks(&checkpoint.0, newest);
        Self::open(mask, newest.list_untold(), newest.turn)
    }

    /// Opens the book of an instance that has outlived its daemon.
    pub fn adopt(saved: &SavedBook, checkpoint: &SavedMask, newest: &TurnRecord) -> Self {
        let mut mask = saved.mask.clone();
        let mut unreported = newest.list_untold();
        if newest.turn <= saved.unreported.after {
            unreported.extend(saved.unreported.incidents.clone());
        } else {
            mask = drop_liftable(&mask);
        }
        mask.add_to_mask(join_masks(&checkpoint.0, newest).iter());
        // A commit of the earlier daemon may still arrive.
        Self::open(mask, unreported, newest.turn.next())
    }

    fn open(mask: Incidents, unreported: Incidents, last_turn: TurnNo) -> Self {
        let mut book = Self {
            last_turn,
            ..Self::default()
        };
        // Nobody knows which of them have hit a command that is older than the book.
        book.note_all(mask);
        book.reported = book.newest;
        book.note_all(unreported);
        book.committed = book.newest;
        book
    }

    /// Keeps an incident for the mask, the next result and all commands under way. Returns false if
    /// it only repeats an incident that is still unreported.
    pub fn note(&mut self, new: Incident) -> bool {
        let is_like = |own: &Incident| (own.kind, own.masked) == (new.kind, new.masked);
        let is_repeated = self.iter_since(self.reported).any(is_like);
        self.entries.retain(|(_, own)| !is_like(own));
        self.mask.add_to_mask([&new]);
        self.newest.0 += 1;
        self.entries.push((self.newest, new));
        !is_repeated
    }

    pub fn note_all(&mut self, incidents: Incidents) {
        for incident in incidents {
            self.note(incident);
        }
    }

    /// Masks the state for an incident that a client has seen, and that no result has to report.
    /// Returns whether the mask has changed.
    pub fn note_seen(&mut self, seen: &Incident) -> bool {
        let is_new = seen.masked && self.mask.find(seen.kind).is_none();
        self.mask.add_to_mask([seen]);
        is_new
    }

    /// Takes over the mask of a checkpoint whose files were merged. Returns those incidents.
    pub fn merge(&mut self, theirs: &SavedMask) -> Incidents {
        self.note_all(theirs.0.clone());
        theirs.0.clone()
    }

    /// Returns the place at which a command or a call to a model begins.
    pub fn place_bookmark(&self) -> Bookmark {
        self.newest
    }

    /// Notes that a model has answered a call. That makes up for the failed connections before the
    /// call `began`.
    pub fn note_model_answer(&mut self, began: Bookmark) {
        if !self.iter_since(began).any(|own| own.kind == LIFTABLE) {
            self.entries.retain(|(_, own)| own.kind != LIFTABLE);
            self.mask = drop_liftable(&self.mask);
        }
    }

    fn iter_since(&self, place: Bookmark) -> impl Iterator<Item = &Incident> {
        let later = self.entries.iter().filter(move |(at, _)| *at > place);
        later.map(|(_, incident)| incident)
    }

    pub fn mask(&self) -> &Incidents {
        &self.mask
    }

    /// See [`Page::needs_checkpoint`].
    pub fn needs_checkpoint(&self, previous: &SavedMask) -> bool {
        self.mask != previous.0
    }

    /// Returns the mask, or `None` if it is unknown: only a look can prove that a mask is empty.
    pub fn vouch(&self, look: Look) -> Option<Incidents> {
        (look == Look::Complete || !self.mask.is_empty()).then(|| self.mask.clone())
    }

    pub fn list_unreported(&self) -> Incidents {
        Incidents::from_iter(self.iter_since(self.reported).cloned())
    }

    /// Lists the incidents that the result of a command has to report.
    pub fn list_for_result(&self, end: &CommandEnd) -> Incidents {
        let noted = self.iter_since(end.began.min(self.reported));
        Incidents::from_iter(noted.chain(end.own.iter()).cloned())
    }

    /// Returns the page of a turn that is about to be committed. Each turn needs one.
    pub fn write_page(&mut self, turn: TurnNo, end: Option<&CommandEnd>) -> Page {
        self.last_turn = self.last_turn.max(turn);
        let is_read = end.is_some_and(|end| end.is_read);
        Page {
            mask: self.mask.clone(),
            incidents: end.map_or_else(|| self.list_unreported(), |end| self.list_for_result(end)),
            leaves_unreported: !is_read && self.iter_since(self.reported).next().is_some(),
            newest: self.newest,
            reports_up_to: if is_read { self.newest } else { self.reported },
        }
    }

    /// Notes that the store has confirmed the turn of a page.
    pub fn note_commit(&mut self, page: &Page) {
        self.reported = self.reported.max(page.reports_up_to);
        self.committed = self.committed.max(page.newest);
    }

    /// Returns a lasting masked incident that the death of the host would lose.
    pub fn find_uncommitted(&self) -> Option<Incident> {
        let is_lasting = |own: &&Incident| own.masked && own.kind != LIFTABLE;
        self.iter_since(self.committed).find(is_lasting).cloned()
    }

    /// Brings `saved` up to date while no turn is under way. Returns whether it has to be written:
    /// a repeated incident alone is not worth that. `newest` is the newest known turn.
    pub fn save_over(&self, saved: &mut SavedBook, newest: TurnNo) -> bool {
        let summarize = |book: &SavedBook| {
            let incidents = book.unreported.incidents.iter();
            let mut kinds = Vec::from_iter(incidents.map(|own| (own.kind.name(), own.masked)));
            kinds.sort_unstable();
            (kinds, book.unreported.after, book.mask.clone())
        };
        let before = summarize(saved);
        *saved = SavedBook {
            unreported: SavedList {
                incidents: self.list_unreported(),
                after: self.last_turn.max(newest),
            },
            mask: self.mask.clone(),
        };
        summarize(saved) != before
    }
}

/// A turn without a checkpoint may have added to the mask of its checkpoint, or lifted a part.
fn join_masks(of_checkpoint: &Incidents, newest: &TurnRecord) -> Incidents {
    let mut mask = drop_liftable(of_checkpoint);
    mask.add_to_mask(newest.evidence.read_mask().iter());
    mask
}

fn drop_liftable(mask: &Incidents) -> Incidents {
    Incidents::from_iter(mask.iter().filter(|own| own.kind != LIFTABLE).cloned())
}
