//! Replaces `$NAME`, `${NAME}` and the forms with a default, an alternative or an error.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::budget::Budget;
use crate::error::{Result, invalid};
use crate::input::Variables;

const MAX_NESTING: usize = 32;

/// The variables that were used without a value and without a default.
pub(crate) type Unset = RefCell<BTreeSet<String>>;

#[derive(Clone, Copy)]
pub(crate) struct Expander<'a> {
    /// The first of these that has a variable wins.
    pub(crate) scopes: &'a [&'a Variables],
    pub(crate) unset: &'a Unset,
    pub(crate) budget: &'a Budget,
}

impl Expander<'_> {
    pub(crate) fn look_up(&self, name: &str) -> Option<&str> {
        let found = self.scopes.iter().find_map(|scope| scope.get(name));
        found.map(String::as_str)
    }

    pub(crate) fn expand(&self, text: &str) -> Result<String> {
        let mut out = String::new();
        self.append(text, &mut out, 0)?;
        Ok(out)
    }

    fn append(&self, mut text: &str, out: &mut String, nesting: usize) -> Result<()> {
        if nesting > MAX_NESTING {
            return invalid(format!("variables are nested over {MAX_NESTING} deep"));
        }
        while let Some((before, after)) = text.split_once('$') {
            out.push_str(before);
            text = match (after.strip_prefix('{'), split_name(after)) {
                (Some(braced), _) => self.append_braced(braced, out, nesting)?,
                (None, ("", _)) => {
                    out.push('$');
                    after.strip_prefix('$').unwrap_or(after)
                }
                (None, (name, rest)) => {
                    self.append_variable(name, out)?;
                    rest
                }
            };
        }
        out.push_str(text);
        Ok(())
    }

    fn append_variable(&self, name: &str, out: &mut String) -> Result<()> {
        let value = self.look_up(name).unwrap_or_else(|| {
            self.unset.borrow_mut().insert(name.into());
            ""
        });
        self.budget.spend(value.len())?;
        out.push_str(value);
        Ok(())
    }

    /// `text` follows `${`. Returns the text after the closing brace.
    fn append_braced<'t>(
        &self,
        text: &'t str,
        out: &mut String,
        nesting: usize,
    ) -> Result<&'t str> {
        let faulty = || {
            invalid(format!(
                "${{{text:.80} is no variable; write $$ for a dollar sign"
            ))
        };
        let (name, rest) = split_name(text);
        if name.is_empty() {
            return faulty();
        }
        if let Some(rest) = rest.strip_prefix('}') {
            return self.append_variable(name, out).map(|()| rest);
        }
        let (rejects_empty, rest) = rest.strip_prefix(':').map_or((false, rest), |r| (true, r));
        let Some((word, after)) = rest.strip_prefix(['-', '+', '?']).and_then(split_word) else {
            return faulty();
        };
        let is_set = (self.look_up(name)).is_some_and(|value| !(rejects_empty && value.is_empty()));
        match (&rest[..1], is_set) {
            ("-", false) | ("+", true) => self.append(word, out, nesting + 1)?,
            ("+", false) => {}
            ("?", false) => {
                let mut reason = String::new();
                self.append(word, &mut reason, nesting + 1)?;
                return invalid(format!("the variable {name:.80} is not set: {reason:.300}"));
            }
            _ => self.append_variable(name, out)?,
        }
        Ok(after)
    }
}

fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Splits at the brace that closes a variable, or else at the last closing brace of the line.
fn split_word(text: &str) -> Option<(&str, &str)> {
    let (mut open, mut end) = (1, None);
    let mut bytes = text.bytes().enumerate().take_while(|(_, b)| *b != b'\n');
    while open > 0 {
        match bytes.next() {
            Some((_, b'{')) => {
                open += 1;
                // Docker Compose does not count the character after an opening brace.
                if let Some((at, b'}')) = bytes.next() {
                    end = Some(at);
                }
            }
            Some((at, b'}')) => (open, end) = (open - 1, Some(at)),
            Some(_) => {}
            None => break,
        }
    }
    end.map(|at| (&text[..at], &text[at + 1..]))
}
