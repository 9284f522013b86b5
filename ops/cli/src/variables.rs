//! The options `--env` and `--env-file` of `sandbox create`, `exec` and `run`.

use std::path::PathBuf;

use tidepool_basics::text_file::{check_line_ends, read_text_file};

use crate::failure::Failure;

/// Reads the files, and puts the variables of `--env` last, so that they win.
pub(crate) fn collect_variables(
    files: &[PathBuf],
    variables: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for path in files {
        let text = read_text_file(path).and_then(check_line_ends);
        let text = text.map_err(|e| e.to_string());
        let parsed = text.and_then(|text| parse_lines(&text, read_own_variable));
        let fail = |why| Failure::usage(format!("--env-file {}: {why}", path.display()));
        all.extend(parsed.map_err(fail)?);
    }
    all.extend(variables);
    // A program that finds a name twice may take either value.
    let mut names = std::collections::HashSet::new();
    all.reverse();
    all.retain(|variable| names.insert(variable.split('=').next().map(str::to_owned)));
    all.reverse();
    Ok(all)
}

/// Returns `NAME=VALUE` if this process has the variable.
pub(crate) fn read_own_variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(format!("{name}={value}"))
}

/// Follows the rules of `docker run`: a value is the rest of its line, with its quotes and dollars.
/// An error names no text of the file, which may hold secrets.
fn parse_lines(
    text: &str,
    look_up: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    let mut variables = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let name = line.split('=').next().unwrap_or(line);
        if name.is_empty() || name.contains(char::is_whitespace) {
            let number = index + 1;
            return Err(format!("line {number} is neither KEY=VALUE nor KEY"));
        }
        if name == line {
            variables.extend(look_up(name));
        } else {
            variables.push(line.to_owned());
        }
    }
    Ok(variables)
}
