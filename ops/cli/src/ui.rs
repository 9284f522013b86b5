//! The output of all commands: data to stdout, everything else to stderr.
//!
//! Writes go directly to the file descriptors: `println!` panics when a pipe closes, and loses
//! output on a descriptor that another process made non-blocking.

use std::io::{self, IsTerminal};
use std::os::fd::BorrowedFd;

use tidepool_proto::api::Incidents;

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use serde::Serialize;

use crate::failure::Failure;

/// The global options for output.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ui {
    pub(crate) json: bool,
    pub(crate) quiet: bool,
    pub(crate) verbose: bool,
}

impl Ui {
    /// Prints a command's result: `value` as JSON with `--json`, otherwise the text of `human`.
    pub(crate) fn print_result<T: Serialize>(
        self,
        value: &T,
        human: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        let mut text = if self.json {
            serde_json::to_string(value)
                .map_err(|e| Failure::failed(format!("cannot write the answer as JSON: {e}")))?
        } else {
            human()
        };
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        self.print_data(text.as_bytes())
    }

    pub(crate) fn print_data(self, bytes: &[u8]) -> Result<(), Failure> {
        write_all(rustix::stdio::stdout(), bytes).map_err(|e| match e {
            // The reader left, as in `tidepool turn list web | head`: exit silently with code 0.
            Errno::PIPE => Failure::broken_pipe(0),
            e => Failure::failed(format!("cannot write to stdout: {}", io::Error::from(e))),
        })
    }

    /// Prints a note to stderr unless `--quiet` is set.
    pub(crate) fn note(self, text: &str) {
        if !self.quiet {
            print_stderr(&format!("tidepool: {text}"));
        }
    }

    /// Warns of the incidents that mask a result, and gives the others as details.
    pub(crate) fn tell_incidents(&self, incidents: &Incidents) {
        for incident in incidents.iter() {
            let message = crate::human::escape(&incident.message);
            match incident.masked {
                true => self.warn(&format!("this result is masked: {message}")),
                false => self.detail(&message),
            }
        }
    }

    /// Warns of a mask, unless the result's own incidents have done so.
    pub(crate) fn tell_mask(&self, mask: &Incidents, told: &Incidents) {
        if let Some(first) = mask.iter().next().filter(|_| !told.is_masked()) {
            let message = crate::human::escape(&first.message);
            self.warn(&format!("this sandbox is masked: {message}"));
        }
    }

    /// Prints a warning to stderr, also with `--quiet`.
    pub(crate) fn warn(self, text: &str) {
        print_stderr(&format!("tidepool: warning: {text}"));
    }

    /// Prints a detail to stderr if `--verbose` is set.
    pub(crate) fn detail(self, text: &str) {
        if self.verbose {
            print_stderr(&format!("tidepool: {text}"));
        }
    }

    pub(crate) fn print_failure(self, failure: &Failure) {
        if failure.is_silent() {
            return;
        }
        print_stderr(&format!("tidepool: error: {}", failure.message));
        for hint in &failure.hints {
            print_stderr(&format!("tidepool: {hint}"));
        }
        if self.json && !failure.reported {
            // The exit code stays the same if this write fails.
            let _ = self.print_data((failure.to_json() + "\n").as_bytes());
        }
    }
}

/// Writes a line to stderr. A failure cannot be reported anywhere.
fn print_stderr(text: &str) {
    let line = format!("{}\n", text.replace('\r', "\\r"));
    let _ = write_all(rustix::stdio::stderr(), line.as_bytes());
}

/// Writes all bytes, also to a non-blocking descriptor.
pub(crate) fn write_all(fd: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        match rustix::io::write(fd, bytes) {
            Ok(n) => bytes = bytes.get(n..).unwrap_or_default(),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::OUT)];
                match rustix::event::poll(&mut polled, None) {
                    Ok(_) | Err(Errno::INTR) => {}
                    Err(e) => return Err(e),
                }
            }
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// A column of a table.
pub(crate) struct Column {
    name: &'static str,
    right: bool,
    flexible: bool,
}

/// A column of text.
pub(crate) const fn left(name: &'static str) -> Column {
    Column {
        name,
        right: false,
        flexible: false,
    }
}

/// A column of numbers.
pub(crate) const fn right(name: &'static str) -> Column {
    Column {
        name,
        right: true,
        flexible: false,
    }
}

/// A column of text that is shortened on a narrow terminal, never in a pipe or file.
pub(crate) const fn flexible(name: &'static str) -> Column {
    Column {
        name,
        right: false,
        flexible: true,
    }
}

/// Formats a plain table with a header line and two spaces between columns.
pub(crate) fn table(columns: &[Column], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|c| c.name));
    for cells in rows {
        let mut row = comfy_table::Row::from(cells);
        row.max_height(1);
        table.add_row(row);
    }
    table.set_truncation_indicator("..");
    let width = stdout_width();
    match width {
        Some(width) => {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }
        None => {
            table.set_content_arrangement(ContentArrangement::Disabled);
        }
    }
    let last = columns.len().saturating_sub(1);
    for (i, spec) in columns.iter().enumerate() {
        let Some(column) = table.column_mut(i) else {
            continue;
        };
        column.set_padding((0, if i == last { 0 } else { 2 }));
        if spec.right {
            column.set_cell_alignment(CellAlignment::Right);
        }
        if width.is_some() {
            column.set_constraint(if spec.flexible {
                ColumnConstraint::LowerBoundary(Width::Fixed(8))
            } else {
                ColumnConstraint::ContentWidth
            });
        }
    }
    table.trim_fmt()
}

/// Formats aligned `name  value` lines. A value may have several lines; an empty one has no row.
pub(crate) fn fields(rows: &[(&str, String)]) -> String {
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + 2;
    let mut out = String::new();
    for (name, value) in rows {
        for (i, line) in value.lines().enumerate() {
            let name = if i == 0 { name } else { "" };
            out += &format!("{name:<width$}{line}\n");
        }
    }
    out
}

/// Returns the width of the terminal if stdout is one.
fn stdout_width() -> Option<u16> {
    let out = io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    (size.ws_col > 0).then_some(size.ws_col)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_outside_a_terminal_keeps_long_cells() {
        let long = "x".repeat(300);
        let text = table(
            &[left("NAME"), right("SIZE"), flexible("COMMAND")],
            vec![
                vec!["a".into(), "1 B".into(), long.clone()],
                vec!["bcd".into(), "10 KiB".into(), "ls".into()],
            ],
        );
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[0], "NAME    SIZE  COMMAND");
        assert_eq!(lines[1], format!("a        1 B  {long}"));
        assert_eq!(lines[2], "bcd   10 KiB  ls");
    }

    #[test]
    fn fields_with_several_lines_are_aligned() {
        let text = fields(&[
            ("name", "a".into()),
            ("warnings", "x\ny".into()),
            ("none", String::new()),
        ]);
        assert_eq!(text, "name      a\nwarnings  x\n          y\n");
    }
}
