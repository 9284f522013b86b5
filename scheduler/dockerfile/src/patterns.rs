//! Wildcards in the sources of `COPY`, in `.dockerignore` and in `--exclude`, by BuildKit's rules.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use regex_automata::meta::Regex;

use crate::error::{DockerfileError, Result};

/// Makes a path absolute, and removes `.` and `..` without looking at links.
pub fn clean_path(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => names.truncate(names.len().saturating_sub(1)),
            name => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

pub fn has_wildcards(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Returns the regular expression for one ordinary character.
pub(crate) fn quote_char(c: char) -> String {
    format!("\\x{{{:x}}}", u32::from(c))
}

pub(crate) fn compile_expression(expression: &str, pattern: &str) -> Result<Regex> {
    let refuse = |_| DockerfileError::invalid(format!("{pattern:.200} is no valid pattern"));
    Regex::new(&format!("(?s){expression}")).map_err(refuse)
}

pub struct Pattern(Regex);

impl Pattern {
    /// Compiles a pattern for one name, in which `**` means no more than `*`.
    pub fn for_name(pattern: &str) -> Result<Self> {
        Self::compile(pattern, false)
    }

    fn compile(pattern: &str, crosses_dirs: bool) -> Result<Self> {
        let is_plain = |rest: &str| !rest.starts_with('/') && !rest.contains(['*', '?', '[', '\\']);
        let is_suffix = pattern.strip_prefix("**").is_some_and(is_plain);
        let (mut out, mut input, mut in_class) = (String::new(), pattern.chars().peekable(), false);
        while let Some(c) = input.next() {
            match c {
                '\\' => out += &quote_char(input.next().unwrap_or(c)),
                ']' | '-' if in_class => {
                    in_class = c == '-';
                    out.push(c);
                }
                c if in_class => out += &quote_char(c),
                '[' => {
                    in_class = true;
                    out.push(c);
                    out.extend(input.next_if_eq(&'^'));
                }
                '*' if crosses_dirs && input.next_if_eq(&'*').is_some() => {
                    input.next_if_eq(&'/');
                    let takes_all = is_suffix || input.peek().is_none();
                    out += if takes_all { ".*" } else { "(?:.*/)?" };
                }
                '*' => out += "[^/]*",
                '?' => out += "[^/]",
                c => out += &quote_char(c),
            }
        }
        compile_expression(&format!("^{out}$"), pattern).map(Self)
    }

    pub fn is_match(&self, path: &[u8]) -> bool {
        self.0.is_match(&*String::from_utf8_lossy(path))
    }
}

/// Patterns for relative paths. One that begins with `!` is an exception to those before it.
pub struct Rules(Vec<(Pattern, bool)>);

/// The result of [`Rules`] for a path. The default is that of the root.
#[derive(Default)]
pub struct Verdict {
    pub is_match: bool,
    /// The rules that also hold for everything below the path.
    inherited: Vec<usize>,
}

impl Rules {
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Self> {
        let mut rules = Vec::new();
        for text in patterns.into_iter().map(str::trim) {
            let pattern = text.strip_prefix('!').unwrap_or(text).trim();
            // A relative pattern that leaves the root matches nothing.
            let cleaned = match pattern.strip_prefix('/') {
                Some(_) => format!("/\0{}", clean_path(pattern)),
                None => clean_path(&format!("\0/{pattern}")),
            };
            if let Some(inside) = cleaned.strip_prefix("/\0/") {
                rules.push((Pattern::compile(inside, true)?, text.starts_with('!')));
            }
        }
        Ok(Self(rules))
    }

    pub fn has_exceptions(&self) -> bool {
        self.0.iter().any(|(_, is_exception)| *is_exception)
    }

    /// Tells whether the last rule that matches the path or one of its parents is no exception.
    pub(crate) fn is_excluded_last(&self, path: &Path) -> bool {
        let paths = path.ancestors().map(|path| path.as_os_str().as_bytes());
        let paths = Vec::from_iter(paths.filter(|path| !path.is_empty()));
        let last = (self.0.iter()).rfind(|(pattern, _)| paths.iter().any(|p| pattern.is_match(p)));
        matches!(last, Some((_, false)))
    }

    /// As in BuildKit, a directory passes on only the rules that have changed a verdict.
    pub fn judge_path(&self, path: &[u8], of_parent: &Verdict) -> Verdict {
        let mut verdict = Verdict::default();
        for (index, (pattern, is_exception)) in self.0.iter().enumerate() {
            let could_change = *is_exception == verdict.is_match;
            if of_parent.inherited.contains(&index) || could_change && pattern.is_match(path) {
                verdict.is_match = !is_exception;
                verdict.inherited.push(index);
            }
        }
        verdict
    }
}
