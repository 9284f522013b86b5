//! The top-level `secrets` and `configs`. Only those that a service uses are read.

use std::collections::BTreeMap;

use super::keys;
use super::section::Section;
use crate::budget::Budget;
use crate::error::{Result, invalid};
use crate::value::Value;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Secret,
    Config,
}

impl Kind {
    pub(super) const ALL: [Self; 2] = [Self::Secret, Self::Config];

    pub(super) fn name_key(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }

    /// A relative target begins here.
    pub(super) fn name_directory(self) -> &'static str {
        match self {
            Self::Secret => "/run/secrets",
            Self::Config => "/",
        }
    }
}

#[derive(Clone)]
pub(super) enum Source {
    File(String),
    Text(String),
}

pub(super) struct Secrets<'a> {
    unread: BTreeMap<(Kind, String), Section<'a>>,
    sources: BTreeMap<(Kind, String), Source>,
    budget: &'a Budget,
}

impl<'a> Secrets<'a> {
    pub(super) fn new(root: &mut Section<'a>, budget: &'a Budget) -> Result<Self> {
        let mut unread = BTreeMap::new();
        for kind in Kind::ALL {
            let defined = root.take_named(kind.name_key())?.into_iter();
            unread.extend(defined.map(|(name, keys)| ((kind, name), keys)));
        }
        Ok(Self {
            unread,
            sources: BTreeMap::new(),
            budget,
        })
    }

    pub(super) fn find_source(&mut self, kind: Kind, name: &str) -> Result<Source> {
        let id = (kind, name.to_owned());
        if let Some(keys) = self.unread.remove(&id) {
            self.sources.insert(id.clone(), read_source(keys)?);
        }
        let Some(source @ (Source::File(text) | Source::Text(text))) = self.sources.get(&id) else {
            return invalid(format!("{}.{name:.80} is not defined", kind.name_key()));
        };
        self.budget.spend(text.len())?;
        Ok(source.clone())
    }
}

fn read_source(mut keys: Section<'_>) -> Result<Source> {
    let (file, variable) = (keys.take_text("file")?, keys.take_text("environment")?);
    let source = match (file, keys.take("content", Value::into_text)?, variable) {
        (Some(path), ..) => Source::File(path),
        (None, Some(text), _) => Source::Text(text),
        (None, None, Some(name)) => {
            return keys.fail("environment", &format!("the variable {name} is not set"));
        }
        // `finish` refuses it below.
        _ if keys.peek("external").is_some_and(|v| !v.is_off()) => Source::Text(String::new()),
        _ => return keys.fail("file", "one of file, environment and content is needed"),
    };
    keys.finish(&keys::SECRET)?;
    Ok(source)
}
