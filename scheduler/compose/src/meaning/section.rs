//! Takes the keys of one mapping, so that no key can be overlooked: each key that is left at the
//! end is listed in `keys.rs`, or is an error.

use std::cell::RefCell;

use super::keys::{Leftovers, Treatment};
use crate::error::{ComposeError, Result, invalid};
use crate::value::{Map, Value};

const MAX_NAME_BYTES: usize = 200;

/// The keys that the user must hear about.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) refused: Vec<String>,
    pub(super) ignored: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) struct Section<'a> {
    /// Such as `services.web.`, with the last dot.
    prefix: String,
    keys: Map,
    findings: &'a RefCell<Findings>,
}

impl<'a> Section<'a> {
    pub(super) fn new(keys: Map, findings: &'a RefCell<Findings>) -> Self {
        Self {
            prefix: String::new(),
            keys,
            findings,
        }
    }

    fn name_key(&self, key: &str) -> String {
        format!("{}{key:.200}", self.prefix)
    }

    pub(super) fn fail<T>(&self, key: &str, text: &str) -> Result<T> {
        invalid(format!("{}: {text:.400}", self.name_key(key)))
    }

    pub(super) fn refuse(&self, key: &str) {
        self.findings.borrow_mut().refused.push(self.name_key(key));
    }

    pub(super) fn warn(&self, key: &str, text: &str) {
        let warning = format!("{} {text}", self.name_key(key));
        self.findings.borrow_mut().warnings.push(warning);
    }

    pub(super) fn ignore(&self, key: &str, reason: &str) {
        self.findings.borrow_mut().ignored.push(self.name_key(key));
        self.warn(key, &format!("has no effect: {reason}"));
    }

    pub(super) fn peek(&self, key: &str) -> Option<&Value> {
        self.keys.get(key).filter(|value| **value != Value::Null)
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.peek(key).is_some()
    }

    /// A null counts as absent.
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        parse: impl FnOnce(Value) -> Result<T>,
    ) -> Result<Option<T>> {
        let value = self.keys.remove(key).filter(|value| *value != Value::Null);
        let within = |e: ComposeError| e.within(&self.name_key(key));
        value.map(parse).transpose().map_err(within)
    }

    /// An empty text counts as absent.
    pub(super) fn take_text(&mut self, key: &str) -> Result<Option<String>> {
        Ok(self
            .take(key, Value::into_text)?
            .filter(|text| !text.is_empty()))
    }

    pub(super) fn require_text(&mut self, key: &str) -> Result<String> {
        let text = self.take_text(key)?;
        text.map_or_else(|| self.fail(key, "this key is needed"), Ok)
    }

    pub(super) fn take_texts(&mut self, key: &str) -> Result<Vec<String>> {
        Ok(self.take(key, Value::into_texts)?.unwrap_or_default())
    }

    pub(super) fn take_switch(&mut self, key: &str) -> Result<bool> {
        Ok(self.take(key, Value::into_switch)? == Some(true))
    }

    /// Refuses the key unless it has one of these values.
    pub(super) fn allow_only(&mut self, key: &str, allowed: &[&str]) -> Result<()> {
        match self.take_text(key)? {
            Some(text) if !allowed.contains(&text.as_str()) => {
                self.refuse(&format!("{key}: {text}"));
            }
            _ => {}
        }
        Ok(())
    }

    fn make_child(&self, key: &str, value: Value) -> Result<Self> {
        let name = self.name_key(key);
        Ok(Self {
            keys: value.into_map().map_err(|e| e.within(&name))?,
            prefix: name + ".",
            findings: self.findings,
        })
    }

    /// An absent key gives an empty section.
    pub(super) fn take_section(&mut self, key: &str) -> Result<Self> {
        let value = self.keys.remove(key).unwrap_or_default();
        self.make_child(key, value)
    }

    /// Takes a list of mappings.
    pub(super) fn take_items(&mut self, key: &str) -> Result<Vec<Self>> {
        let items = self.take(key, Value::into_list)?.unwrap_or_default();
        (items.into_iter().map(|item| self.make_child(key, item))).collect()
    }

    /// Takes a mapping whose keys are names that the user chose.
    pub(super) fn take_named(&mut self, key: &str) -> Result<Vec<(String, Self)>> {
        let mut all = self.take_section(key)?;
        let entries = std::mem::take(&mut all.keys);
        let open = |(name, value): (String, Value)| {
            if name.len() > MAX_NAME_BYTES {
                return all.fail(&name, &format!("a name has at most {MAX_NAME_BYTES} bytes"));
            }
            all.make_child(&name, value).map(|section| (name, section))
        };
        entries.into_iter().map(open).collect()
    }

    pub(super) fn finish(self, leftovers: &Leftovers) -> Result<()> {
        for (key, value) in self.keys.iter().filter(|(key, _)| !key.starts_with("x-")) {
            match leftovers.find_treatment(key) {
                None => return self.fail(key, "Compose has no such key"),
                Some(_) if value.is_off() => {}
                Some(Treatment::Harmless) => {}
                Some(Treatment::Ignored(reason)) => self.ignore(key, reason),
                Some(Treatment::Refused) => self.refuse(key),
            }
        }
        Ok(())
    }
}
