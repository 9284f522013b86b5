//! Builds values from the events of the YAML parser: aliases, merge keys and the tags of Compose.

use std::collections::BTreeMap;

use granit_parser::{Event, Options, Parser, ScalarStyle, StrInput, Tag};

use super::scalars::resolve_plain;
use crate::budget::{Budget, NODE_BYTES};
use crate::error::{ComposeError, Result, invalid};
use crate::value::{Map, Value};

const MAX_DEPTH: usize = 64;

#[derive(Default)]
pub(crate) struct YamlFile {
    pub(crate) documents: Vec<Value>,
    /// The keys below the top-level keys, in their written order, which a [`Map`] does not keep.
    pub(crate) inner_keys: Vec<(String, String)>,
}

struct Composer<'a> {
    parser: Parser<'a, StrInput<'a>>,
    budget: &'a Budget,
    anchors: BTreeMap<usize, Value>,
    line: usize,
    top_key: String,
    file: YamlFile,
}

pub(crate) fn parse_yaml(text: &str, budget: &Budget) -> Result<YamlFile> {
    budget.spend(text.len() + NODE_BYTES)?;
    let mut options = Options::default();
    // As in the parser of Docker Compose.
    options.block_scalar_eof_without_line_feed = true;
    let mut composer = Composer {
        parser: Parser::new_from_str_with_options(text, options),
        budget,
        anchors: BTreeMap::new(),
        line: 1,
        top_key: String::new(),
        file: YamlFile::default(),
    };
    loop {
        match composer.read_event()? {
            Event::StreamEnd { .. } => return Ok(composer.file),
            event if event.is_node() => {
                let document = composer.read_node(event, 0)?;
                composer.file.documents.push(document);
            }
            _ => {}
        }
    }
}

impl<'a> Composer<'a> {
    fn fail<T>(&self, text: &str) -> Result<T> {
        invalid(format!("line {}: {text}", self.line))
    }

    fn read_event(&mut self) -> Result<Event<'a>> {
        let Some(next) = self.parser.next() else {
            return self.fail("the text ends too early");
        };
        let (event, span) = next.map_err(|e| ComposeError::Invalid(format!("no YAML: {e}")))?;
        self.line = span.start.line();
        Ok(event)
    }

    fn read_node(&mut self, event: Event<'a>, depth: usize) -> Result<Value> {
        self.check_depth(depth)?;
        self.budget.spend(NODE_BYTES)?;
        let value = match &event {
            Event::Alias { anchor_id, .. } => return self.copy_anchor(*anchor_id, depth),
            Event::Scalar { value, style, .. } => {
                let is_text = (event.tag()).is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                match style {
                    ScalarStyle::Plain { .. } if !is_text => resolve_plain(value),
                    _ => Value::Text(value.to_string()),
                }
            }
            Event::SequenceStart { .. } => self.read_list(depth)?,
            Event::MappingStart { .. } => self.read_map(depth)?,
            _ => return self.fail("a value is needed here"),
        };
        let value = match event.tag().map(Tag::parts) {
            Some(("!", "reset")) => Value::Reset,
            Some(("!", "override")) => Value::Override(Box::new(value)),
            _ => value,
        };
        if let Some(anchor) = event.anchor_id() {
            self.budget.spend(value.weigh())?;
            self.anchors.insert(anchor, value.clone());
        }
        Ok(value)
    }

    fn check_depth(&self, depth: usize) -> Result<()> {
        if depth > MAX_DEPTH {
            return self.fail(&format!("values are nested over {MAX_DEPTH} deep"));
        }
        Ok(())
    }

    fn copy_anchor(&self, anchor: usize, depth: usize) -> Result<Value> {
        let Some(value) = self.anchors.get(&anchor) else {
            return self.fail("an alias lies within its own anchor");
        };
        self.budget.spend(value.weigh())?;
        self.check_depth(depth + value.measure_depth())?;
        Ok(value.clone())
    }

    fn read_list(&mut self, depth: usize) -> Result<Value> {
        let mut items = Vec::new();
        loop {
            match self.read_event()? {
                Event::SequenceEnd { .. } => return Ok(Value::List(items)),
                event => items.push(self.read_node(event, depth + 1)?),
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Result<Value> {
        let mut map = Map::new();
        loop {
            let event = self.read_event()?;
            if matches!(event, Event::MappingEnd { .. }) {
                return self.apply_merge_key(map).map(Value::Map);
            }
            let Ok(key) = self.read_node(event, depth + 1)?.into_text() else {
                return self.fail("a key must be a text");
            };
            if map.contains_key(&key) {
                return self.fail(&format!("the key {key:.80} appears twice"));
            }
            match depth {
                0 => self.top_key = format!("{key:.40}"),
                1 => (self.file.inner_keys).push((self.top_key.clone(), key.clone())),
                _ => {}
            }
            let event = self.read_event()?;
            map.insert(key, self.read_node(event, depth + 1)?);
        }
    }

    /// A mapping's own keys win, and then those of the earlier mappings behind `<<`.
    fn apply_merge_key(&self, mut map: Map) -> Result<Map> {
        let bases = match map.remove("<<") {
            Some(Value::List(bases)) => bases,
            base => Vec::from_iter(base),
        };
        for base in bases {
            let Value::Map(base) = base else {
                return self.fail("<< takes a mapping, or a list of mappings");
            };
            for (key, value) in base {
                map.entry(key).or_insert(value);
            }
        }
        Ok(map)
    }
}
