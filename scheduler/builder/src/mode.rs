//! The value of `--chmod`: an octal mode, or changes in the notation of chmod(1).

use serde::Serialize;

use crate::error::{BuildError, Result};

const OPERATORS: [char; 3] = ['+', '-', '='];

#[derive(Debug, Clone, Serialize)]
pub(crate) enum Mode {
    Octal(u32),
    Symbolic(String),
}

impl Mode {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match u32::from_str_radix(text, 8) {
            Ok(mode @ ..=0o7777) if !text.starts_with('+') => Ok(Self::Octal(mode)),
            _ if apply_clauses(text, 0, false).is_some() => Ok(Self::Symbolic(text.into())),
            _ => Err(BuildError::invalid(format!(
                "--chmod={text} is no mode; write it like 755 or u+x,go-w"
            ))),
        }
    }

    pub(crate) fn apply(&self, old: u32, is_dir: bool) -> u32 {
        match self {
            Self::Octal(mode) => *mode,
            Self::Symbolic(text) => apply_clauses(text, old, is_dir).unwrap_or(old),
        }
    }
}

fn apply_clauses(text: &str, mut mode: u32, is_dir: bool) -> Option<u32> {
    let is_searchable = is_dir || mode & 0o111 != 0;
    for clause in text.split(',') {
        let (classes, actions) = clause.split_at(clause.find(OPERATORS)?);
        let mut affected = if classes.is_empty() { 0o7777 } else { 0 };
        for class in classes.chars() {
            affected |= match class {
                'u' => 0o4700,
                'g' => 0o2070,
                'o' => 0o1007,
                'a' => 0o7777,
                _ => return None,
            };
        }
        for (operator, rights) in actions
            .matches(OPERATORS)
            .zip(actions[1..].split(OPERATORS))
        {
            let mut bits = 0;
            for right in rights.chars() {
                bits |= match right {
                    'r' => 0o444,
                    'w' => 0o222,
                    'X' if !is_searchable => 0,
                    'x' | 'X' => 0o111,
                    's' => 0o6000,
                    't' => 0o1000,
                    'u' => ((mode >> 6) & 7) * 0o111,
                    'g' => ((mode >> 3) & 7) * 0o111,
                    'o' => (mode & 7) * 0o111,
                    _ => return None,
                } & affected;
            }
            mode = match operator {
                "+" => mode | bits,
                "-" => mode & !bits,
                _ => (mode & !affected) | bits,
            };
        }
    }
    Some(mode)
}
