//! Collects the warnings of an import: one line for each cause, however many entries it concerns.

use tidepool_proto::tree::Meta;

use crate::capture::display_path;

const MAX_NOTES: usize = 32;
const MAX_PATH_CHARS: usize = 200;
/// The highest user or group id that a sandbox has.
pub(super) const MAX_ID: u32 = 65_535;
const NOBODY: u32 = 65_534;

#[derive(Debug, Default)]
pub(super) struct Notes(Vec<Note>);

#[derive(Debug)]
struct Note {
    text: String,
    first_path: String,
    others: u64,
}

impl Notes {
    pub(super) fn add(&mut self, path: &[u8], text: &str) {
        if let Some(note) = self.0.iter_mut().find(|note| note.text == text) {
            note.others += 1;
        } else if self.0.len() < MAX_NOTES {
            self.0.push(Note {
                text: text.to_owned(),
                first_path: display_path(path).chars().take(MAX_PATH_CHARS).collect(),
                others: 0,
            });
        }
    }

    /// Gives an entry to `nobody` if a sandbox lacks its owner: not even root could change it.
    pub(super) fn limit_owner(&mut self, meta: &mut Meta, path: &[u8]) {
        for (id, what) in [(&mut meta.uid, "owner"), (&mut meta.gid, "group")] {
            if *id > MAX_ID {
                let text = format!("{what} {id} became {NOBODY}: sandboxes have ids to {MAX_ID}");
                self.add(path, &text);
                *id = NOBODY;
            }
        }
    }

    pub(super) fn into_lines(self) -> Vec<String> {
        let describe = |note: Note| match note.others {
            0 => format!("{}: {}", note.first_path, note.text),
            n => format!("{} and {n} more: {}", note.first_path, note.text),
        };
        self.0.into_iter().map(describe).collect()
    }
}
