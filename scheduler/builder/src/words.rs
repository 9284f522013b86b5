//! Quotes, escapes and variables in the arguments of instructions, by Docker's rules.

use std::iter::Peekable;
use std::str::Chars;

use crate::error::{BuildError, Result};

/// The most bytes of a text after expansion. Variables that repeat each other grow exponentially.
const MAX_EXPANDED: usize = 1 << 20;
const MAX_NESTING: usize = 32;

type Input<'t> = Peekable<Chars<'t>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Unquoted,
    Double,
    /// Quotes are ordinary characters, as in a here-document.
    Ignored,
}

pub(crate) struct Expander<'a> {
    pub(crate) escape: char,
    /// `KEY=VALUE`. The last one with a name counts.
    pub(crate) variables: &'a [String],
}

impl Expander<'_> {
    /// Removes quotes and escapes, and replaces variables.
    pub(crate) fn expand_word(&self, text: &str) -> Result<String> {
        self.read(&mut text.chars().peekable(), Quoting::Unquoted, None, 0)
    }

    /// Replaces variables, and leaves quotes as they are.
    pub(crate) fn expand_text(&self, text: &str) -> Result<String> {
        self.read(&mut text.chars().peekable(), Quoting::Ignored, None, 0)
    }

    fn read(
        &self,
        input: &mut Input<'_>,
        quoting: Quoting,
        end: Option<char>,
        depth: usize,
    ) -> Result<String> {
        let mut out = String::new();
        while let Some(c) = input.next() {
            match c {
                c if Some(c) == end => return Ok(out),
                '$' => out += &self.read_variable(input, depth + 1)?,
                '\'' if quoting == Quoting::Unquoted => loop {
                    match input.next().ok_or_else(|| describe_unclosed('\''))? {
                        '\'' => break,
                        c => out.push(c),
                    }
                },
                '"' if quoting == Quoting::Unquoted => {
                    out += &self.read(input, Quoting::Double, Some('"'), depth)?;
                }
                c if c == self.escape => {
                    let is_escaped = |next: &char| match quoting {
                        Quoting::Unquoted => true,
                        Quoting::Double => ['$', '"', c].contains(next),
                        Quoting::Ignored => *next == '$',
                    };
                    out.push(input.next_if(is_escaped).unwrap_or(c));
                }
                c => out.push(c),
            }
            if out.len() > MAX_EXPANDED {
                let text = format!("a text has over {MAX_EXPANDED} bytes with its variables");
                return Err(BuildError::invalid(text));
            }
        }
        end.map_or(Ok(out), |end| Err(describe_unclosed(end)))
    }

    /// Reads the rest of a variable after its `$`, and returns its value.
    fn read_variable(&self, input: &mut Input<'_>, depth: usize) -> Result<String> {
        if depth > MAX_NESTING {
            return Err(BuildError::invalid("variables are nested too deeply"));
        }
        let has_braces = input.next_if_eq(&'{').is_some();
        let is_in_name = |c: &char| c.is_alphanumeric() || *c == '_';
        let name: String = std::iter::from_fn(|| input.next_if(is_in_name)).collect();
        if name.is_empty() && !has_braces {
            return Ok("$".into());
        }
        let mut value = find_variable(self.variables, &name);
        if !has_braces || input.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default().to_owned());
        }
        if input.next_if_eq(&':').is_some() {
            value = value.filter(|value| !value.is_empty());
        }
        let operator = input.next().ok_or_else(|| describe_unclosed('}'))?;
        let word = self.read(input, Quoting::Unquoted, Some('}'), depth)?;
        match (operator, value) {
            ('-' | '?', Some(value)) => Ok(value.to_owned()),
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            ('?', None) => Err(BuildError::invalid(format!("{name} is not set: {word}"))),
            _ => Err(BuildError::unsupported(format!(
                "the substitution ${{{name}{operator}...}}"
            ))),
        }
    }
}

fn describe_unclosed(end: char) -> BuildError {
    BuildError::invalid(format!("a closing {end} is missing"))
}

pub(crate) fn find_variable<'v>(variables: &'v [String], name: &str) -> Option<&'v str> {
    let find_value = |variable: &'v String| variable.strip_prefix(name)?.strip_prefix('=');
    variables.iter().rev().find_map(find_value)
}

pub(crate) fn set_variable(variables: &mut Vec<String>, name: &str, value: &str) -> Result<()> {
    if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
        return Err(BuildError::invalid(format!(
            "{name:?} cannot be a variable"
        )));
    }
    let prefix = format!("{name}=");
    variables.retain(|variable| !variable.starts_with(&prefix));
    variables.push(prefix + value);
    Ok(())
}

/// Splits a text at white space outside of quotes. The words keep their quotes and escapes.
pub(crate) fn split_words(text: &str, escape: char) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut input = text.chars();
    while let Some(c) = input.next() {
        if quote.is_none() && c.is_whitespace() {
            words.push(std::mem::take(&mut word));
            continue;
        }
        word.push(c);
        match c {
            c if c == escape && quote != Some('\'') => word.extend(input.next()),
            '"' | '\'' if quote.is_none() => quote = Some(c),
            c if quote == Some(c) => quote = None,
            _ => {}
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}
