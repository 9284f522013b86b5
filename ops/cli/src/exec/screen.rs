//! Follows the modes that a command sets in the user's terminal, so that `exec -t` can undo them at
//! any end. The output sink passes all output through it.

use anstyle_parse::{Params, Parser, Perform};

/// Modes of `CSI ? N h` that a shell expects to be off: cursor keys, origin, other screens, the
/// mouse, focus reports, bracketed paste and held updates.
const MODES_OFF: [u16; 16] = [
    1, 6, 9, 47, 1000, 1002, 1003, 1004, 1005, 1006, 1015, 1016, 1047, 1049, 2004, 2026,
];
/// Modes that a shell expects to be on: line wrap and the visible cursor.
const MODES_ON: [u16; 2] = [7, 25];
/// A longer sequence is not parsed, so that it cannot fill the memory.
const MAX_SEQUENCE_BYTES: usize = 64 << 10;
const BELL: u8 = 0x07;
/// Makes a terminal give up an unfinished sequence.
const CANCEL: &str = "\x18";
/// Resetting the margins moves the cursor, so its position is saved and restored.
const RESET_MARGINS: &str = "\x1b7\x1b[r\x1b8";

#[derive(Default)]
pub(super) struct Screen {
    parser: Parser,
    modes: Modes,
    /// The length of the unfinished sequence at the end of the output.
    open_bytes: usize,
    /// The position of the next byte in the command's whole output.
    position: u64,
    /// The output before this position is shown for the second time.
    replay_end: u64,
    /// The unfinished sequence of a replay.
    held: Vec<u8>,
}

impl Screen {
    /// Announces that the output begins again, and that its first bytes are old.
    pub(super) fn expect_replay(&mut self, bytes: u64) {
        (self.position, self.replay_end) = (0, bytes);
    }

    pub(super) fn set_position(&mut self, position: u64) {
        self.position = position;
    }

    /// Takes output, and returns the bytes to show. A replay loses its bells and its queries: the
    /// command would take the terminal's second answers for typed keys.
    pub(super) fn pass(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(bytes.len());
        for byte in bytes {
            let is_old = self.position < self.replay_end;
            self.position = self.position.saturating_add(1);
            self.held.push(*byte);
            self.parser.advance(&mut self.modes, *byte);
            self.open_bytes += 1;
            let mut ended = self.modes.ended.take();
            if self.open_bytes > MAX_SEQUENCE_BYTES {
                (self.parser, ended) = (Parser::default(), Some(Piece::Drawing));
            }
            if ended.is_some() {
                self.open_bytes = 0;
            }
            match ended {
                Some(Piece::Signal) if is_old => self.held.clear(),
                None if is_old => {}
                _ => shown.append(&mut self.held),
            }
        }
        shown
    }

    /// Returns the bytes that undo all modes, and forgets the modes. After a command that has
    /// cleaned up, there are none.
    pub(super) fn reset(&mut self) -> Vec<u8> {
        let old = std::mem::take(self);
        let cancel = (old.open_bytes > 0).then_some(CANCEL);
        let undos = old.modes.undos.iter().rev().map(String::as_str);
        let margins = old.modes.has_margins.then_some(RESET_MARGINS);
        String::from_iter(cancel.into_iter().chain(undos).chain(margins)).into_bytes()
    }
}

/// The kind of a whole character or sequence.
enum Piece {
    Drawing,
    /// It draws nothing: a query, a bell, a title or a write to the clipboard.
    Signal,
}

#[derive(Default)]
struct Modes {
    /// For each changed mode, the sequence that undoes it, oldest first.
    undos: Vec<String>,
    has_margins: bool,
    /// The piece that the last byte has ended.
    ended: Option<Piece>,
}

impl Modes {
    fn note(&mut self, undo: &str, is_changed: bool) {
        if !is_changed {
            self.undos.retain(|known| known != undo);
        } else if !self.undos.iter().any(|known| known == undo) {
            self.undos.push(undo.to_owned());
        }
    }

    fn note_private_mode(&mut self, mode: u16, is_on: bool) {
        if MODES_OFF.contains(&mode) {
            self.note(&format!("\x1b[?{mode}l"), is_on);
        } else if MODES_ON.contains(&mode) {
            self.note(&format!("\x1b[?{mode}h"), !is_on);
        }
    }
}

impl Perform for Modes {
    fn print(&mut self, _: char) {
        self.ended = Some(Piece::Drawing);
    }

    fn execute(&mut self, byte: u8) {
        self.ended = Some(match byte {
            BELL => Piece::Signal,
            _ => Piece::Drawing,
        });
    }

    fn osc_dispatch(&mut self, _: &[&[u8]], ends_with_bell: bool) {
        // Otherwise the sequence ends with `ESC \`, which comes next.
        self.ended = ends_with_bell.then_some(Piece::Signal);
    }

    fn esc_dispatch(&mut self, marks: &[u8], _: bool, action: u8) {
        self.ended = Some(Piece::Drawing);
        match (marks, action) {
            (b"", b'\\' | b'Z') => self.ended = Some(Piece::Signal),
            (b"", b'=' | b'>') => self.note("\x1b>", action == b'='),
            (b"(", _) => self.note("\x1b(B", action != b'B'),
            (b"", b'c') => (self.undos, self.has_margins) = (Vec::new(), false),
            _ => {}
        }
    }

    fn csi_dispatch(&mut self, params: &Params, marks: &[u8], _: bool, action: u8) {
        let numbers = Vec::from_iter(params.iter().filter_map(|param| param.first().copied()));
        let has_value = numbers.iter().any(|number| *number != 0);
        self.ended = Some(Piece::Drawing);
        match (marks, action) {
            (_, b'c' | b'n' | b't') | (b"$" | b"?$", b'p') | (b">", b'q') | (b"?", b'm' | b'u') => {
                self.ended = Some(Piece::Signal);
            }
            (b"?", b'h' | b'l') => {
                for mode in numbers {
                    self.note_private_mode(mode, action == b'h');
                }
            }
            (b"", b'h' | b'l') if numbers == [4] => self.note("\x1b[4l", action == b'h'),
            (b"", b'm') => self.note("\x1b[0m", has_value),
            (b"", b'r') => self.has_margins = has_value,
            // The shape of the cursor.
            (b" ", b'q') => self.note("\x1b[0 q", has_value),
            // The two protocols that report keys with their modifiers.
            (b">", b'm') => self.note("\x1b[>4m", matches!(numbers[..], [4, 1..=3])),
            (b">" | b"<", b'u') => self.note("\x1b[<u", marks == b">"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_modes_that_are_left_on_are_undone() {
        for (output, undo) in [
            ("plain \u{e9}\r\n", ""),
            ("\x1b[?1049h\x1b[?25l\x1b[31m\x1b[m\x1b[?25h\x1b[?1049l", ""),
            ("\x1b[?1049h\x1b[?1;2004h", "\x1b[?2004l\x1b[?1l\x1b[?1049l"),
            ("\x1b[?25l\x1b=\x1b[1;4", "\x18\x1b>\x1b[?25h"),
            ("\x1b[2;9r\x1b[>4;2m", "\x1b[>4m\x1b7\x1b[r\x1b8"),
        ] {
            let mut screen = Screen::default();
            let shown = Vec::from_iter(output.bytes().flat_map(|byte| screen.pass(&[byte])));
            assert_eq!(shown, output.as_bytes());
            assert_eq!(screen.reset(), undo.as_bytes(), "{output:?}");
        }
    }

    #[test]
    fn replay_loses_its_queries_and_new_output_keeps_them() {
        let old = "a\x1b[6n\x07\x1b]11;?\x1b\\\x1b]52;c;eA==\x07\x1b[1m\u{e9}";
        let mut screen = Screen::default();
        screen.expect_replay(old.len() as u64);
        let shown = screen.pass(format!("{old}\x1b[6n").as_bytes());
        assert_eq!(shown, "a\x1b[1m\u{e9}\x1b[6n".as_bytes());
    }
}
