//! Quotes, escapes and variables in the arguments of instructions, by Docker's rules.

use std::iter::Peekable;
use std::str::Chars;

use crate::error::{DockerfileError, Result};
use crate::substitution::{check_length, replace_matches, trim_match};

const MAX_NESTING: usize = 32;

type Input<'t> = Peekable<Chars<'t>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Unquoted,
    Double,
    /// Like `Unquoted`, but escapes stay for the wildcards.
    Pattern,
    /// Quotes are ordinary characters.
    Document,
    /// Besides, only a `$` can be escaped, and `$$` and its kin are no variables.
    Text,
}

pub struct Expander<'a> {
    pub escape: char,
    /// `KEY=VALUE`. The last one with a name counts.
    pub variables: &'a [String],
}

impl Expander<'_> {
    /// Removes quotes and escapes, and replaces variables.
    pub fn expand_word(&self, text: &str) -> Result<String> {
        self.read(&mut text.chars().peekable(), Quoting::Unquoted, None, 0)
    }

    /// Expands the value of a flag. An empty result counts as none.
    pub fn expand_option(&self, text: Option<&str>) -> Result<Option<String>> {
        Ok(Some(self.expand_word(text.unwrap_or_default())?).filter(|word| !word.is_empty()))
    }

    /// Removes the backslashes of a here-document, and replaces its variables.
    pub fn expand_document(&self, text: &str) -> Result<String> {
        let expander = Expander {
            escape: '\\',
            ..*self
        };
        expander.read(&mut text.chars().peekable(), Quoting::Document, None, 0)
    }

    /// Replaces variables, and leaves quotes as they are.
    pub fn expand_text(&self, text: &str) -> Result<String> {
        self.read(&mut text.chars().peekable(), Quoting::Text, None, 0)
    }

    fn read(
        &self,
        input: &mut Input<'_>,
        quoting: Quoting,
        end: Option<char>,
        depth: usize,
    ) -> Result<String> {
        let mut out = String::new();
        let has_quotes = matches!(quoting, Quoting::Unquoted | Quoting::Pattern);
        while let Some(c) = input.next() {
            match c {
                c if Some(c) == end => return Ok(out),
                '$' => out += &self.read_variable(input, quoting, depth + 1)?,
                '\'' if has_quotes => loop {
                    match input.next().ok_or_else(|| describe_unclosed('\''))? {
                        '\'' => break,
                        c => out.push(c),
                    }
                },
                '"' if has_quotes => {
                    out += &self.read(input, Quoting::Double, Some('"'), depth)?;
                }
                c if c == self.escape => match quoting {
                    Quoting::Unquoted | Quoting::Document => out.extend(input.next()),
                    Quoting::Pattern => out.extend([c].into_iter().chain(input.next())),
                    Quoting::Double => {
                        out.push(
                            input
                                .next_if(|next| ['$', '"', c].contains(next))
                                .unwrap_or(c),
                        );
                    }
                    Quoting::Text => out.push(input.next_if_eq(&'$').unwrap_or(c)),
                },
                c => out.push(c),
            }
            check_length(&out)?;
        }
        end.map_or(Ok(out), |end| Err(describe_unclosed(end)))
    }

    /// Reads the rest of a variable after its `$`, and returns its value.
    fn read_variable(
        &self,
        input: &mut Input<'_>,
        quoting: Quoting,
        depth: usize,
    ) -> Result<String> {
        if depth > MAX_NESTING {
            return Err(DockerfileError::invalid("variables are nested too deeply"));
        }
        let has_braces = input.next_if_eq(&'{').is_some();
        let name = read_name(input, quoting != Quoting::Text);
        if name.is_empty() && !has_braces {
            return Ok("$".into());
        }
        let mut value = find_variable(self.variables, &name);
        if !has_braces || input.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default().to_owned());
        }
        if let Some(operator) = input.next_if(|c| "#%/".contains(*c)) {
            let (value, is_doubled) = (
                value.unwrap_or_default(),
                input.next_if_eq(&operator).is_some(),
            );
            let mut read_to = |end| self.read(input, Quoting::Pattern, Some(end), depth);
            return match operator {
                '/' => replace_matches(value, &read_to('/')?, &read_to('}')?, is_doubled),
                _ => trim_match(value, &read_to('}')?, operator == '%', is_doubled),
            };
        }
        if input.next_if_eq(&':').is_some() {
            value = value.filter(|value| !value.is_empty());
        }
        let operator = input.next().ok_or_else(|| describe_unclosed('}'))?;
        let inner = if quoting == Quoting::Document {
            quoting
        } else {
            Quoting::Unquoted
        };
        let word = self.read(input, inner, Some('}'), depth)?;
        match (operator, value) {
            ('-' | '?', Some(value)) => Ok(value.to_owned()),
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            ('?', None) => Err(DockerfileError::invalid(format!(
                "{name} is not set: {word}"
            ))),
            _ => Err(DockerfileError::unsupported(format!(
                "the substitution ${{{name}{operator}...}}"
            ))),
        }
    }
}

/// With `as_shell`, a number or a sign such as `@` is a whole name.
fn read_name(input: &mut Input<'_>, as_shell: bool) -> String {
    if let Some(sign) = input.next_if(|c| as_shell && "@*#?-$!".contains(*c)) {
        return sign.into();
    }
    let is_number = as_shell && input.peek().is_some_and(char::is_ascii_digit);
    let is_in_name = |c: &char| c.is_numeric() || !is_number && (c.is_alphabetic() || *c == '_');
    std::iter::from_fn(|| input.next_if(is_in_name)).collect()
}

fn describe_unclosed(end: char) -> DockerfileError {
    DockerfileError::invalid(format!("a closing {end} is missing"))
}

pub fn find_variable<'v>(variables: &'v [String], name: &str) -> Option<&'v str> {
    let find_value = |variable: &'v String| variable.strip_prefix(name)?.strip_prefix('=');
    variables.iter().rev().find_map(find_value)
}

pub fn set_variable(variables: &mut Vec<String>, name: &str, value: &str) -> Result<()> {
    if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
        return Err(DockerfileError::invalid(format!(
            "{name:?} cannot be a variable"
        )));
    }
    let prefix = format!("{name}=");
    match variables.iter().rposition(|old| old.starts_with(&prefix)) {
        Some(index) => variables[index] = prefix + value,
        None => variables.push(prefix + value),
    }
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
