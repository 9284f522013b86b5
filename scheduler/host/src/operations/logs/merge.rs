//! Merges the two sources of a log without IO: the pieces of init, and the journaled output of
//! commands. A command that has run for a while is in both, and must appear once.

use std::collections::BTreeSet;

use tidepool_runtime::LogPiece;

use super::cursor::{Cursor, StreamId};

/// One output stream of a command that has a turn.
pub(super) struct Journaled<'a> {
    pub(super) key: &'a str,
    pub(super) is_stderr: bool,
    pub(super) len: u64,
    /// The journal lacks a part, so its offsets are not those of the stream.
    pub(super) is_truncated: bool,
    pub(super) ended_us: u64,
}

pub(super) struct Merge {
    cursor: Cursor,
    /// Oldest first.
    pieces: Vec<LogPiece>,
    /// The keys in `pieces`.
    keys: BTreeSet<String>,
    /// The output from the journal, newest first.
    journaled: Vec<LogPiece>,
    ended: BTreeSet<StreamId>,
    /// The lines of commands that are in the journal alone.
    journaled_lines: usize,
}

impl Merge {
    /// Begins a page. `pieces` may have the same piece twice, and pieces that the reader has.
    pub(super) fn new(mut cursor: Cursor, mut pieces: Vec<LogPiece>) -> Self {
        pieces.retain(|piece| piece.time_us > cursor.time_us);
        pieces.sort_by_key(|piece| piece.time_us);
        pieces.dedup_by_key(|piece| piece.time_us);
        cursor.time_us = pieces.last().map_or(cursor.time_us, |last| last.time_us);
        Self {
            keys: pieces.iter().map(|piece| piece.job.clone()).collect(),
            cursor,
            pieces,
            journaled: Vec::new(),
            ended: BTreeSet::new(),
            journaled_lines: 0,
        }
    }

    /// Returns the offset from which the page needs a stream from the journal.
    pub(super) fn find_start(&mut self, stream: &Journaled<'_>) -> u64 {
        let id = StreamId::of(stream.key, stream.is_stderr);
        let shown = self.cursor.take_shown(id);
        let is_own = |piece: &LogPiece| {
            piece.offset.is_some() && piece.stderr == stream.is_stderr && piece.job == stream.key
        };
        let (mut reached, mut has_gap) = (shown, false);
        if self.keys.contains(stream.key) {
            self.ended.insert(id);
            for piece in self.pieces.iter().filter(|piece| is_own(piece)) {
                let offset = piece.offset.unwrap_or(0);
                has_gap |= offset > reached;
                reached = offset.saturating_add(piece.data.len() as u64);
            }
        }
        if stream.is_truncated && reached > 0 {
            return stream.len;
        }
        if has_gap {
            self.pieces.retain(|piece| !is_own(piece));
            reached = shown;
        }
        reached.min(stream.len)
    }

    /// Adds output from the journal. Later turns come first, and within a turn the error output.
    pub(super) fn add_journaled(&mut self, stream: &Journaled<'_>, data: Vec<u8>) {
        let mut time_us = stream.ended_us;
        if self.keys.contains(stream.key) {
            // It follows the command's own pieces, and precedes those of processes that it left.
            for piece in (self.pieces.iter().rev()).filter(|piece| piece.job == stream.key) {
                if piece.offset.is_some() {
                    time_us = time_us.max(piece.time_us);
                    break;
                }
                time_us = time_us.min(piece.time_us - 1);
            }
        } else {
            self.journaled_lines += data.iter().filter(|byte| **byte == b'\n').count();
        }
        self.journaled.push(LogPiece {
            time_us,
            job: stream.key.to_owned(),
            stderr: stream.is_stderr,
            offset: None,
            data,
        });
    }

    /// Returns whether no earlier turn can be among the last `tail` lines.
    pub(super) fn fills(&self, tail: Option<u32>) -> bool {
        tail.is_some_and(|lines| self.journaled_lines > lines as usize || lines == 0)
    }

    /// Returns the output in its order, and the position after it.
    pub(super) fn finish(mut self) -> (Vec<LogPiece>, Cursor) {
        for piece in &self.pieces {
            let id = StreamId::of(&piece.job, piece.stderr);
            if let Some(offset) = piece.offset.filter(|_| !self.ended.contains(&id)) {
                let end = offset.saturating_add(piece.data.len() as u64);
                self.cursor.note_shown(id, end);
            }
        }
        self.pieces.extend(self.journaled.into_iter().rev());
        self.pieces.sort_by_key(|piece| piece.time_us);
        (self.pieces, self.cursor)
    }
}

/// Keeps the last lines. The last line counts also without its end.
pub(super) fn keep_tail(pieces: &mut Vec<LogPiece>, lines: u32) {
    if lines == 0 {
        return pieces.clear();
    }
    let is_last_ended = pieces.last().is_some_and(|last| last.data.ends_with(b"\n"));
    let mut ends = (pieces.iter().enumerate().rev()).flat_map(|(index, piece)| {
        let ends = (piece.data.iter().enumerate().rev()).filter(|(_, byte)| **byte == b'\n');
        ends.map(move |(at, _)| (index, at))
    });
    let cut = ends.nth(lines as usize - usize::from(!is_last_ended));
    if let Some((index, at)) = cut {
        pieces[index].data.drain(..=at);
        pieces.drain(..index);
        pieces.retain(|piece| !piece.data.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time, the offset and the text of a piece of the command `k`.
    type Piece = (u64, Option<u64>, &'static str);

    fn build_pieces(pieces: &[Piece]) -> Vec<LogPiece> {
        let build = |&(time_us, offset, text): &Piece| LogPiece {
            time_us,
            job: "k".into(),
            stderr: false,
            offset,
            data: text.into(),
        };
        pieces.iter().map(build).collect()
    }

    fn join(pieces: Vec<LogPiece>) -> String {
        String::from_utf8(pieces.into_iter().flat_map(|piece| piece.data).collect()).unwrap()
    }

    /// Reads a page. `journal` is the output of the command's turn, and whether it is truncated.
    fn read(cursor: &mut Cursor, pieces: &[Piece], journal: Option<(&str, bool)>) -> String {
        let mut merge = Merge::new(cursor.to_string().parse().unwrap(), build_pieces(pieces));
        if let Some((text, is_truncated)) = journal {
            let stream = Journaled {
                key: "k",
                is_stderr: false,
                len: text.len() as u64,
                is_truncated,
                ended_us: 100,
            };
            let start = merge.find_start(&stream) as usize;
            merge.add_journaled(&stream, text[start..].into());
        }
        let output;
        (output, *cursor) = merge.finish();
        join(output)
    }

    #[test]
    fn follower_gets_each_byte_of_a_command_once() {
        let (mut cursor, all) = (Cursor::default(), [(1, Some(0), "a"), (2, Some(1), "b")]);
        assert_eq!(read(&mut cursor, &all[..1], None), "a");
        assert_eq!(read(&mut cursor, &[all, all].concat(), None), "b");
        assert_eq!(read(&mut cursor, &all, Some(("abc", false))), "c");
        assert!(cursor.shown.is_empty());
    }

    #[test]
    fn journal_fills_gaps_and_precedes_the_output_of_processes_that_are_left() {
        let first = |pieces: &[Piece], journal| read(&mut Cursor::default(), pieces, journal);
        let pieces = [(2, Some(1), "b"), (3, None, "d")];
        assert_eq!(first(&pieces, Some(("abc", false))), "abcd");
        assert_eq!(first(&pieces, Some(("x", true))), "bd");
        assert_eq!(first(&[], Some(("x", true))), "x");
    }

    #[test]
    fn tail_counts_lines_across_pieces() {
        let tail = |last: &'static str, lines: u32| {
            let mut pieces = build_pieces(&[(1, None, "a\nb"), (2, None, "b\n"), (3, None, last)]);
            keep_tail(&mut pieces, lines);
            join(pieces)
        };
        assert_eq!(tail("c\n", 0), "");
        assert_eq!(tail("c\n", 1), "c\n");
        assert_eq!(tail("c", 1), "c");
        assert_eq!(tail("c", 2), "bb\nc");
        assert_eq!(tail("c\n", 9), "a\nbb\nc\n");
    }

    #[test]
    fn malformed_cursor_is_refused() {
        for text in ["", "1-2-3", "1-2-3-0-4", "x-2-3-0"] {
            assert!(text.parse::<Cursor>().is_err(), "{text}");
        }
    }
}
