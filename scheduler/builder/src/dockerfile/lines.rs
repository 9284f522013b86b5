//! Cuts a Dockerfile into the texts of its instructions.
//!
//! `parse_dockerfile` knows a here-document only at the start of a command, and leaves comments
//! within commands. So it gets one instruction at a time, without either.

use crate::error::{BuildError, Result};
use crate::words::split_words;

/// An instruction with its continuation lines joined.
pub(super) struct LogicalLine {
    pub(super) number: u32,
    pub(super) text: String,
    pub(super) documents: Vec<HereDocument>,
}

#[derive(Debug, Clone)]
pub(super) struct HereDocument {
    /// The word that begins it, such as `<<-"EOF"`.
    pub(super) marker: String,
    pub(super) name: String,
    pub(super) content: String,
    /// Its name has no quotes, so its variables count.
    pub(super) expands: bool,
}

pub(super) fn split_lines(text: &str, escape: char) -> Result<Vec<LogicalLine>> {
    let mut lines = (1..).zip(text.trim_start_matches('\u{feff}').lines());
    let has_content = |(_, line): &(u32, &str)| {
        let line = line.trim_start();
        !line.is_empty() && !line.starts_with('#')
    };
    let mut instructions = Vec::new();
    while let Some((number, first)) = lines.find(has_content) {
        let (mut text, mut next) = (String::new(), Some(first.trim_start()));
        while let Some(line) = next.take() {
            let continued = line.trim_end().strip_suffix(escape);
            text += continued.unwrap_or(line);
            if continued.is_some() {
                next = lines.find(has_content).map(|(_, line)| line);
            }
        }
        let mut documents = find_documents(&text);
        for document in &mut documents {
            let strips_tabs = document.marker.contains("<<-");
            loop {
                let Some((_, mut line)) = lines.next() else {
                    let text = format!("the here-document {} has no end", document.name);
                    return Err(BuildError::invalid(text).at_line(number));
                };
                if strips_tabs {
                    line = line.trim_start_matches('\t');
                }
                if line == document.name {
                    break;
                }
                document.content.extend([line, "\n"]);
            }
        }
        instructions.push(LogicalLine {
            number,
            text: text.trim_end().to_owned(),
            documents,
        });
    }
    Ok(instructions)
}

/// Lists the here-documents that an instruction announces, still without their contents.
fn find_documents(text: &str) -> Vec<HereDocument> {
    let mut words = split_words(text, '\\').into_iter();
    let keyword = words.next().unwrap_or_default().to_ascii_uppercase();
    let mut documents = Vec::new();
    let mut is_arithmetic = false;
    while let Some(mut marker) = words.next() {
        // Within `$(( ))`, `<<` is a shift.
        is_arithmetic = (is_arithmetic || marker.contains("((")) && !marker.contains("))");
        if is_arithmetic {
            continue;
        }
        if matches!(marker.as_str(), "<<" | "<<-") {
            marker.extend(words.next());
        }
        let after_descriptor = marker.trim_start_matches(|c: char| c.is_ascii_digit());
        let Some(rest) = after_descriptor.strip_prefix("<<") else {
            continue;
        };
        let quoted = rest.strip_prefix('-').unwrap_or(rest);
        let name = quoted.replace(['"', '\'', '\\'], "");
        if matches!(&*keyword, "RUN" | "COPY" | "ADD") && !name.is_empty() && !name.contains('<') {
            documents.push(HereDocument {
                expands: name == quoted,
                marker,
                name,
                content: String::new(),
            });
        }
    }
    documents
}
