//! The format of `.env` and of the files of `env_file`.

use super::template::Expander;
use crate::budget::NODE_BYTES;
use crate::error::{Result, invalid};
use crate::input::Variables;

/// Adds the variables of a file to `out`. In its values, those of `outer` win over those of `out`.
pub(crate) fn parse_env_file(text: &str, outer: Expander<'_>, out: &mut Variables) -> Result<()> {
    outer.budget.spend(text.len() + NODE_BYTES)?;
    check_line_ends(text)?;
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let line = || {
            format!(
                "line {}",
                1 + text[..text.len() - rest.len()].matches('\n').count()
            )
        };
        let after = parse_statement(rest, outer, out).map_err(|e| e.within(&line()))?;
        rest = after.trim_start();
    }
    Ok(())
}

/// The format `raw`, which knows neither quotes nor variables.
pub(crate) fn parse_raw_file(text: &str, outer: Expander<'_>, out: &mut Variables) -> Result<()> {
    outer.budget.spend(text.len() + NODE_BYTES)?;
    check_line_ends(text)?;
    for line in text.lines().map(str::trim_start) {
        let (name, value) = match line.split_once('=') {
            _ if line.is_empty() || line.starts_with('#') => continue,
            Some((name, value)) => (name, Some(value)),
            None => (line, outer.look_up(line)),
        };
        if name.is_empty() || name.contains(char::is_whitespace) {
            return invalid(format!("\"{name:.80}\" is no name of a variable"));
        }
        outer.budget.spend(value.map_or(0, str::len) + NODE_BYTES)?;
        out.extend(value.map(|value| (name.into(), value.into())));
    }
    Ok(())
}

/// Both formats would take such a file for one line.
fn check_line_ends(text: &str) -> Result<()> {
    if text.trim_end().contains('\r') && !text.trim_end().contains('\n') {
        return invalid("its lines end in CR alone; save it with LF or CRLF");
    }
    Ok(())
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

fn trim_blanks(text: &str) -> &str {
    text.trim_start_matches(|c: char| c != '\n' && c.is_whitespace())
}

/// Returns the text after the statement.
fn parse_statement<'t>(text: &'t str, outer: Expander<'_>, out: &mut Variables) -> Result<&'t str> {
    if text.starts_with('#') {
        return Ok(split_line(text).1);
    }
    let exported = text.strip_prefix("export");
    let exported = exported.filter(|rest| rest.starts_with(char::is_whitespace));
    let text = exported.map_or(text, trim_blanks);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim_end();
    if !(name.chars()).all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return invalid(format!("\"{name:.80}\" is no name of a variable"));
    }
    let (value, rest) = match rest.strip_prefix(['=', ':']) {
        Some(rest) => {
            let scopes = &[outer.scopes, &[&*out]].concat();
            let (value, rest) = parse_value(trim_blanks(rest), Expander { scopes, ..outer })?;
            (Some(value), rest)
        }
        None => (outer.look_up(name).map(String::from), rest),
    };
    if let Some(value) = value.filter(|_| !name.is_empty()) {
        outer.budget.spend(value.len() + NODE_BYTES)?;
        out.insert(name.into(), value);
    }
    Ok(rest)
}

fn parse_value<'t>(text: &'t str, expander: Expander<'_>) -> Result<(String, &'t str)> {
    let mut characters = text.chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        let (line, rest) = split_line(text);
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        return Ok((expander.expand(value.trim_end())?, rest));
    };
    let mut value = String::new();
    loop {
        match characters.next() {
            Some('\\') => match characters.next() {
                Some(next) if next == quote => value.push(quote),
                next => value.extend(std::iter::once('\\').chain(next)),
            },
            Some(next) if next != quote => value.push(next),
            Some(_) if quote == '\'' => return Ok((value, characters.as_str())),
            Some(_) => return Ok((expander.expand(&unescape(&value))?, characters.as_str())),
            None => return invalid(format!("the closing {quote} is missing")),
        }
    }
}

/// Replaces the escapes between double quotes. An escaped dollar sign becomes `$$`.
fn unescape(mut text: &str) -> String {
    let mut out = String::new();
    while let Some((before, after)) = text.split_once('\\') {
        out.push_str(before);
        let octal = after.get(1..4).filter(|digits| !digits.starts_with('+'));
        let octal = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        let (meaning, length) = match after.chars().next() {
            Some('a') => ('\x07', 1),
            Some('b') => ('\x08', 1),
            Some('f') => ('\x0c', 1),
            Some('n') => ('\n', 1),
            Some('r') => ('\r', 1),
            Some('t') => ('\t', 1),
            Some('v') => ('\x0b', 1),
            Some('\\') => ('\\', 1),
            Some('$') => {
                out.push('$');
                ('$', 1)
            }
            Some('0') => octal.map_or(('\\', 1), |code| (char::from(code), 4)),
            _ => ('\\', 0),
        };
        out.push(meaning);
        text = &after[length..];
    }
    out + text
}
