//! The forms of a variable that have a pattern: `${A#x}`, `${A%x}` and `${A/x/y}`. `words` calls it.

use crate::error::{DockerfileError, Result};
use crate::patterns::{compile_expression, quote_char};

/// The most bytes of a text after expansion. Variables that repeat each other grow exponentially.
const MAX_EXPANDED: usize = 1 << 20;

pub(crate) fn check_length(text: &str) -> Result<()> {
    if text.len() > MAX_EXPANDED {
        let text = format!("a text has over {MAX_EXPANDED} bytes with its variables");
        return Err(DockerfileError::invalid(text));
    }
    Ok(())
}

/// Only `*` and `?` are wildcards here.
fn translate_pattern(pattern: &str, is_greedy: bool) -> String {
    let (mut out, mut input) = (String::new(), pattern.chars());
    while let Some(c) = input.next() {
        match c {
            '*' => out += if is_greedy { ".*" } else { ".*?" },
            '?' => out.push('.'),
            '\\' => out += &quote_char(input.next().unwrap_or(c)),
            c => out += &quote_char(c),
        }
    }
    out
}

/// Removes the shortest or the longest match from one end of a value.
pub(crate) fn trim_match(
    value: &str,
    pattern: &str,
    at_end: bool,
    longest: bool,
) -> Result<String> {
    let removed = translate_pattern(pattern, longest);
    let expression = match (at_end, longest) {
        (false, _) => format!("^{removed}(.*)"),
        (true, false) => format!("^(.*){removed}$"),
        (true, true) => format!("^(.*?){removed}$"),
    };
    let expression = compile_expression(&expression, pattern)?;
    let kept = expression
        .captures_iter(value)
        .next()
        .and_then(|found| found.get_group(1));
    Ok(kept.map_or(value, |span| &value[span.range()]).into())
}

pub(crate) fn replace_matches(value: &str, pattern: &str, new: &str, all: bool) -> Result<String> {
    let expression = compile_expression(&translate_pattern(pattern, true), pattern)?;
    let (mut out, mut done) = (String::new(), 0);
    for found in expression
        .find_iter(value)
        .take(if all { usize::MAX } else { 1 })
    {
        out.extend([&value[done..found.start()], new]);
        done = found.end();
        check_length(&out)?;
    }
    Ok(out + &value[done..])
}
