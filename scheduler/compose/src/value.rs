//! The values of a document.

use std::collections::BTreeMap;

use crate::budget::NODE_BYTES;
use crate::error::{Result, invalid};

pub(crate) type Map = BTreeMap<String, Value>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Value {
    #[default]
    Null,
    /// It differs from its text where that is a file mode.
    Integer(i128),
    /// Also a boolean or a fraction, as Docker Compose would print it.
    Text(String),
    List(Vec<Value>),
    Map(Map),
    /// `!reset`. This and `Override` exist only until a file is merged.
    Reset,
    Override(Box<Value>),
}

impl Value {
    /// Returns its price for the budget.
    pub(crate) fn weigh(&self) -> usize {
        NODE_BYTES
            + match self {
                Self::Text(text) => text.len(),
                Self::List(items) => items.iter().map(Self::weigh).sum(),
                Self::Map(map) => map.iter().map(|(k, v)| k.len() + v.weigh()).sum(),
                Self::Override(inner) => inner.weigh(),
                Self::Null | Self::Integer(_) | Self::Reset => 0,
            }
    }

    pub(crate) fn measure_depth(&self) -> usize {
        let below = match self {
            Self::List(items) => items.iter().map(Self::measure_depth).max(),
            Self::Map(map) => map.values().map(Self::measure_depth).max(),
            Self::Override(inner) => Some(inner.measure_depth()),
            _ => None,
        };
        1 + below.unwrap_or(0)
    }

    /// Tells whether a key with this value asks for nothing.
    pub(crate) fn is_off(&self) -> bool {
        match self {
            Self::Text(text) => text.is_empty() || parse_switch(text) == Some(false),
            Self::List(items) => items.is_empty(),
            Self::Map(map) => map.is_empty(),
            other => matches!(other, Self::Null | Self::Integer(0)),
        }
    }

    pub(crate) fn into_text(self) -> Result<String> {
        match self {
            Self::Text(text) => Ok(text),
            Self::Integer(number) => Ok(number.to_string()),
            _ => invalid("a text is needed here"),
        }
    }

    pub(crate) fn into_switch(self) -> Result<bool> {
        let text = self.into_text()?;
        parse_switch(&text).map_or_else(|| invalid(format!("{text:.80} is not true or false")), Ok)
    }

    pub(crate) fn into_map(self) -> Result<Map> {
        match self {
            Self::Map(map) => Ok(map),
            Self::Null => Ok(Map::new()),
            _ => invalid("a mapping is needed here"),
        }
    }

    /// A single text counts as a list with that text.
    pub(crate) fn into_list(self) -> Result<Vec<Value>> {
        match self {
            Self::List(items) => Ok(items),
            Self::Null => Ok(Vec::new()),
            Self::Text(_) => Ok(vec![self]),
            _ => invalid("a list is needed here"),
        }
    }

    pub(crate) fn into_texts(self) -> Result<Vec<String>> {
        self.into_list()?.into_iter().map(Self::into_text).collect()
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

pub(crate) fn build_map<const N: usize>(pairs: [(&str, &str); N]) -> Map {
    Map::from(pairs.map(|(key, text)| (key.to_owned(), text.into())))
}

fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "y" | "yes" | "on" => Some(true),
        "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}
