//! The sentences that the next command's result and the event log get about a sandbox's requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::keeper::Keeper;

/// The most notes with one effect, in a result and in the events of one period. So a flood of
/// forbidden names hides no write.
const MAX_ALIKE: usize = 8;
/// A turn's record has space for so many.
const MAX_NOTES: usize = 40;
const EVENT_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Sample {
    notes: Vec<(&'static str, String)>,
    omitted: u64,
}

impl Sample {
    fn add(&mut self, effect: &'static str, text: &str) -> bool {
        if self.notes.iter().any(|(_, known)| known == text) {
            return false;
        }
        let alike = self.notes.iter().filter(|(known, _)| *known == effect);
        let fits = alike.count() < MAX_ALIKE && self.notes.len() < MAX_NOTES;
        if fits {
            self.notes.push((effect, text.to_owned()));
        } else {
            self.omitted += 1;
        }
        fits
    }
}

pub struct Notes {
    keeper: Arc<dyn Keeper>,
    untold: Mutex<Sample>,
    logged: Mutex<(Instant, Sample)>,
}

impl Notes {
    pub(crate) fn new(keeper: Arc<dyn Keeper>) -> Self {
        Self {
            keeper,
            untold: Mutex::default(),
            logged: Mutex::new((Instant::now(), Sample::default())),
        }
    }

    pub(crate) fn add(&self, effect: &'static str, text: &str) {
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let text = String::from_iter(text.chars().take(400).map(printable));
        self.untold.lock().add(effect, &text);
        let mut logged = self.logged.lock();
        if logged.0.elapsed() > EVENT_PERIOD {
            *logged = (Instant::now(), Sample::default());
        }
        if logged.1.add(effect, &text) {
            self.keeper.report(effect, &text);
        }
    }

    pub(crate) fn has(&self, text: &str) -> bool {
        self.untold
            .lock()
            .notes
            .iter()
            .any(|(_, known)| known == text)
    }

    /// Takes back a note that no result has yet.
    pub(crate) fn retract(&self, text: &str) {
        self.untold.lock().notes.retain(|(_, known)| known != text);
    }

    pub fn list_untold(&self) -> Vec<String> {
        let Sample { notes, omitted } = &*self.untold.lock();
        let more = (*omitted > 0).then(|| format!("and {omitted} more such requests"));
        notes
            .iter()
            .map(|(_, text)| text.clone())
            .chain(more)
            .collect()
    }

    /// Forgets the notes that a committed result has.
    pub fn mark_told(&self, told: &[String]) {
        let mut untold = self.untold.lock();
        untold.notes.retain(|(_, text)| !told.contains(text));
        if !told.is_empty() {
            untold.omitted = 0;
        }
    }
}
