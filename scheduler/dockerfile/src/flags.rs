//! The options of an instruction, such as `--from=base`, and the fields of a `--mount`.

use crate::error::{DockerfileError, Result};

/// Names with their values. A reader takes the known ones, and [`Flags::finish`] refuses the rest.
pub(crate) struct Flags(pub(crate) Vec<(String, Option<String>)>);

pub(crate) fn split_assignment(word: &str) -> (String, Option<String>) {
    match word.split_once('=') {
        Some((name, value)) => (name.into(), Some(value.into())),
        None => (word.into(), None),
    }
}

impl Flags {
    /// Reads the flags at the start of a text, without their quotes. Also returns the rest.
    pub(crate) fn split_off(mut text: &str, escape: char) -> (Self, &str) {
        let mut flags = Vec::new();
        while let Some(rest) = text.strip_prefix("--") {
            let (mut word, mut quote, mut input) = (String::new(), None, rest.chars());
            while let Some(c) = input.next() {
                match c {
                    c if quote.is_none() && c.is_ascii_whitespace() => break,
                    c if c == escape => word.extend(input.next()),
                    '"' | '\'' if quote.is_none() => quote = Some(c),
                    c if quote == Some(c) => quote = None,
                    c => word.push(c),
                }
            }
            text = input.as_str().trim_start();
            if word.is_empty() {
                break;
            }
            flags.push(split_assignment(&word));
        }
        (Self(flags), text)
    }

    pub(crate) fn take_all(&mut self, name: &str) -> Result<Vec<String>> {
        let lacking =
            || DockerfileError::invalid(format!("{name} needs a value, as in {name}=VALUE"));
        let taken = self.0.extract_if(.., |(other, _)| other == name);
        taken.map(|(_, value)| value.ok_or_else(lacking)).collect()
    }

    /// Takes the last value. An empty one counts as none.
    pub(crate) fn take(&mut self, name: &str) -> Result<Option<String>> {
        Ok(self.take_all(name)?.pop().filter(|value| !value.is_empty()))
    }

    pub(crate) fn take_switch(&mut self, name: &str) -> Result<Option<bool>> {
        let Some((_, value)) = self.0.extract_if(.., |(other, _)| other == name).last() else {
            return Ok(None);
        };
        match value.map(|value| value.to_lowercase()).as_deref() {
            None | Some("true" | "t" | "1") => Ok(Some(true)),
            Some("false" | "f" | "0") => Ok(Some(false)),
            Some(other) => Err(DockerfileError::invalid(format!(
                "{name} is true or false, not {other:?}"
            ))),
        }
    }

    pub(crate) fn finish(self, owner: &str) -> Result<()> {
        match self.0.first() {
            Some((name, _)) => Err(DockerfileError::invalid(format!(
                "{owner} has no option {name:?}"
            ))),
            None => Ok(()),
        }
    }
}
