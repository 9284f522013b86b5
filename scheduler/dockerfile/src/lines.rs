//! Cuts a Dockerfile into the texts of its instructions.

use crate::error::{DockerfileError, Result};
use crate::words::split_words;

/// An instruction with its continuation lines joined.
pub(crate) struct LogicalLine {
    pub number: u32,
    pub text: String,
    pub documents: Vec<HereDocument>,
}

#[derive(Debug, Clone)]
pub struct HereDocument {
    /// The word that begins it, such as `<<-"EOF"`.
    pub marker: String,
    pub name: String,
    pub content: String,
    /// Its name has no quotes, so its variables count.
    pub expands: bool,
}

/// Reads the escape character from the directives, which end at the first line that is none.
pub(crate) fn find_escape(text: &str) -> Result<char> {
    let directives = text
        .lines()
        .map_while(|line| line.trim().strip_prefix('#')?.split_once('='));
    for (name, value) in directives {
        match (name.trim().to_lowercase().as_str(), value.trim()) {
            ("escape", "`") => return Ok('`'),
            ("escape", "\\") | ("syntax" | "check", _) => {}
            ("escape", _) => {
                return Err(DockerfileError::invalid("the escape character is \\ or `"));
            }
            _ => break,
        }
    }
    Ok('\\')
}

pub(crate) fn split_lines(text: &str, escape: char) -> Result<Vec<LogicalLine>> {
    let mut lines = (1..).zip(text.split('\n'));
    let has_content = |(_, line): &(u32, &str)| {
        let line = line.trim_start();
        !line.is_empty() && !line.starts_with('#')
    };
    let mut instructions = Vec::new();
    while let Some((number, first)) = lines.find(has_content) {
        let (mut text, mut next) = (String::new(), Some(first.trim_start()));
        while let Some(line) = next.take() {
            let continued = line.trim_end().strip_suffix(escape);
            let continued = continued.filter(|rest| !rest.ends_with(escape));
            text += continued.unwrap_or(line);
            if continued.is_some() {
                next = lines.find(has_content).map(|(_, line)| line);
            }
        }
        let mut documents = find_documents(&text);
        // A copied file keeps its line ends. A shell would stumble over those of Windows.
        let is_script = text
            .get(..3)
            .is_some_and(|word| word.eq_ignore_ascii_case("RUN"));
        for document in &mut documents {
            let strips_tabs = document.marker.contains("<<-");
            loop {
                let Some((_, mut line)) = lines.next() else {
                    let text = format!("the here-document {} has no end", document.name);
                    return Err(DockerfileError::invalid(text).at_line(number));
                };
                if strips_tabs {
                    line = line.trim_start_matches('\t');
                }
                let bare = line.trim_end_matches('\r');
                if bare == document.name {
                    break;
                }
                document
                    .content
                    .extend([if is_script { bare } else { line }, "\n"]);
            }
        }
        instructions.push(LogicalLine {
            number,
            text: text.trim().to_owned(),
            documents,
        });
    }
    Ok(instructions)
}

/// Lists the here-documents that an instruction announces, still without their contents.
fn find_documents(text: &str) -> Vec<HereDocument> {
    let mut words = split_words(text, '\\').into_iter();
    let keyword = words.find(|word| !word.eq_ignore_ascii_case("ONBUILD"));
    let keyword = keyword.unwrap_or_default().to_ascii_uppercase();
    let mut documents = Vec::new();
    let mut open_parens = 0;
    while let Some(mut marker) = words.next() {
        // Within `$(( ))`, `<<` is a shift.
        open_parens = count_arithmetic_parens(&marker, open_parens);
        if open_parens > 0 {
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
                expands: !quoted.contains(['"', '\'']),
                marker,
                name,
                content: String::new(),
            });
        }
    }
    documents
}

/// Counts the parentheses of an arithmetic expression that are open after a word.
fn count_arithmetic_parens(word: &str, mut open: usize) -> usize {
    let (mut input, mut quote) = (word.chars().peekable(), None);
    while let Some(c) = input.next() {
        match c {
            '\\' if quote != Some('\'') => _ = input.next(),
            c if quote.is_some() => quote = quote.filter(|quote| *quote != c),
            '"' | '\'' => quote = Some(c),
            '(' if open > 0 || input.peek() == Some(&'(') => open += 1,
            ')' => open = open.saturating_sub(1),
            _ => {}
        }
    }
    open
}
