//! The fields that a later release has added to a record, at any depth. `record.rs` takes them out
//! when it opens a record, and puts them back when it seals one.

use serde_json::Value;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct UnknownFields(Vec<Field>);

#[derive(Debug, Clone, PartialEq)]
struct Field {
    /// The JSON pointer of the object that has the field.
    parent: String,
    name: String,
    value: Value,
}

impl UnknownFields {
    /// Finds the fields of `stored` that are missing in `known`, its decoded and encoded form.
    pub(crate) fn find(stored: Value, known: &Value) -> Self {
        let mut found = Self::default();
        found.add_missing("", stored, known);
        found
    }

    fn add_missing(&mut self, at: &str, stored: Value, known: &Value) {
        match (stored, known) {
            (Value::Object(fields), Value::Object(known)) => {
                for (name, value) in fields {
                    match known.get(&name) {
                        Some(known) if *known == value => {}
                        Some(known) => {
                            let step = name.replace('~', "~0").replace('/', "~1");
                            self.add_missing(&format!("{at}/{step}"), value, known);
                        }
                        None => {
                            let parent = at.to_owned();
                            self.0.push(Field {
                                parent,
                                name,
                                value,
                            });
                        }
                    }
                }
            }
            (Value::Array(items), Value::Array(known)) => {
                for (i, (item, known)) in items.into_iter().zip(known).enumerate() {
                    self.add_missing(&format!("{at}/{i}"), item, known);
                }
            }
            _ => {}
        }
    }

    /// Selects the fields below one field of the record.
    pub fn select_within(&self, name: &str) -> Self {
        let is_within = |field: &&Field| field.parent.split('/').nth(1) == Some(name);
        Self(self.0.iter().filter(is_within).cloned().collect())
    }

    /// Puts the fields back. Those of an object that was removed go with it.
    pub(crate) fn add_to(&self, record: &mut Value) {
        for field in &self.0 {
            if let Some(Value::Object(parent)) = record.pointer_mut(&field.parent) {
                parent.entry(&field.name).or_insert(field.value.clone());
            }
        }
    }
}
