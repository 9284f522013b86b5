//! The list of tools. No argument of a tool names a host, a path of a host or a network rule.

mod commands;
mod files;
mod history;
mod sandboxes;

use futures::future::BoxFuture;
use rmcp::handler::server::common::schema_for_type;
use rmcp::model::{self, ToolAnnotations};
use serde_json::Value;

use crate::tool::{Caller, Effect, Result, Tool, refuse};

pub(crate) const TOOLS: &[Entry] = &[
    Entry::of::<sandboxes::ListImages>(),
    Entry::of::<sandboxes::ListSandboxes>(),
    Entry::of::<sandboxes::CreateSandbox>(),
    Entry::of::<sandboxes::RemoveSandbox>(),
    Entry::of::<commands::RunCommand>(),
    Entry::of::<files::ListFiles>(),
    Entry::of::<files::ReadFile>(),
    Entry::of::<files::WriteFile>(),
    Entry::of::<files::EditFile>(),
    Entry::of::<history::ListTurns>(),
    Entry::of::<history::Checkpoint>(),
    Entry::of::<history::Diff>(),
    Entry::of::<history::Rollback>(),
    Entry::of::<history::Fork>(),
    Entry::of::<history::Merge>(),
];

pub(crate) struct Entry {
    pub(crate) name: &'static str,
    pub(crate) describe: fn() -> model::Tool,
    pub(crate) call: fn(Value, Caller) -> BoxFuture<'static, Result<Value>>,
}

impl Entry {
    const fn of<T: Tool>() -> Self {
        Self {
            name: T::NAME,
            describe: describe::<T>,
            call: call::<T>,
        }
    }
}

fn describe<T: Tool>() -> model::Tool {
    let mut schema = (*schema_for_type::<T>()).clone();
    schema.remove("title");
    // Some clients refuse a schema without this.
    let no_arguments = || serde_json::json!({});
    schema.entry("properties").or_insert_with(no_arguments);
    let comment = schema.remove("description").unwrap_or_default();
    let description = comment.as_str().unwrap_or_default().replace('\n', " ");
    let annotations = ToolAnnotations::new()
        .read_only(T::EFFECT == Effect::Reads)
        .destructive(matches!(T::EFFECT, Effect::Replaces | Effect::Runs))
        .open_world(T::EFFECT == Effect::Runs);
    model::Tool::new(T::NAME, description, schema).with_annotations(annotations)
}

fn call<T: Tool>(arguments: Value, caller: Caller) -> BoxFuture<'static, Result<Value>> {
    Box::pin(async move {
        let tool = serde_json::from_value::<T>(arguments);
        let tool = tool.map_err(|e| refuse(format!("wrong arguments for {}: {e}", T::NAME)))?;
        tool.call(&caller).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tool_and_argument_is_described_and_unknown_arguments_are_refused() {
        for entry in TOOLS {
            let (name, tool) = (entry.name, (entry.describe)());
            assert!(
                tool.description.is_some_and(|text| text.len() > 20),
                "{name}"
            );
            assert_eq!(tool.input_schema["additionalProperties"], false, "{name}");
            for (argument, schema) in tool.input_schema["properties"].as_object().unwrap() {
                assert!(schema["description"].is_string(), "{name}: {argument}");
            }
        }
    }
}
