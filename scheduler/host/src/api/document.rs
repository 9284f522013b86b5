//! Completes the OpenAPI document with the parts that all handlers share, so that their attributes
//! name only their own: the introduction, path parameters and errors.

use serde_json::{Map, Value, json};
use utoipa::openapi::OpenApi;

use super::access::name_access;
use super::responses::{BYTES, LINES};

const INTRODUCTION: &str = include_str!("introduction.md");

/// The groups of requests, in the order of the reference.
const TAGS: [(&str, &str); 15] = [
    ("images", "The file systems that sandboxes start from."),
    ("sandboxes", "Every host answers for every sandbox."),
    ("volumes", "Directories that outlive sandboxes."),
    ("commands", "A command is named by its idempotency key."),
    ("files and ports", "These requests wait for a failover."),
    ("checkpoints", "Turns, restores, forks and merges."),
    ("egress", "Rules, secrets, writes and transactions."),
    ("agents", "`--model-listen` serves this without the rest."),
    ("teams", "Teams, their quotas and their tokens."),
    ("hosts", "This daemon and the others of its cluster."),
    ("monitoring", "Conditions, readiness and events."),
    ("store", "Nodes, scrubs and collection. Only for operators."),
    (
        "retention",
        "The removal of checkpoints. Only for operators.",
    ),
    ("backups", "Copies outside the cluster. Only for operators."),
    ("between hosts", "Clients have no use for these requests."),
];

pub(super) fn complete_document(generated: &OpenApi) -> Value {
    let mut document = serde_json::to_value(generated).expect("a document has only text keys");
    document["info"] = json!({
        "title": "Tidepool host API",
        "version": env!("CARGO_PKG_VERSION"),
        "description": INTRODUCTION,
        "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
    });
    let tags = TAGS.map(|(name, text)| json!({"name": name, "description": text}));
    document["tags"] = json!(tags);
    for (path, operations) in members(&mut document["paths"]) {
        for (method, operation) in members(operations) {
            operation["x-team-access"] = name_access(method, path).into();
            complete_operation(path, operation);
        }
    }
    name_results(members(&mut document["components"]["schemas"]));
    tidy_texts(&mut document);
    document.sort_all_objects();
    document
}

fn members(object: &mut Value) -> &mut Map<String, Value> {
    object.as_object_mut().expect("OpenAPI has an object here")
}

fn refer_to(schema: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{schema}")})
}

fn complete_operation(path: &str, operation: &mut Value) {
    let names = path.split('/').filter_map(|s| s.strip_prefix('{'));
    let mut parameters: Vec<_> = names
        .map(|name| describe_parameter(name.trim_end_matches('}')))
        .collect();
    parameters.extend(
        operation["parameters"]
            .as_array()
            .cloned()
            .unwrap_or_default(),
    );
    operation["parameters"] = parameters.into();
    if let Some(body) = operation.get_mut("requestBody") {
        mark_bytes(body);
    }
    let responses = members(&mut operation["responses"]);
    if let Some(success) = responses.get_mut("200") {
        mark_bytes(success);
        success["description"] = match success["content"].get(LINES) {
            Some(_) => "Lines of JSON. The schema is that of one line.".into(),
            None => "Success.".into(),
        };
    }
    if responses.contains_key("default") {
        return;
    }
    let has_errno = path.split('/').any(|segment| segment == "files");
    let error = refer_to(if has_errno { "FileError" } else { "ApiError" });
    for (status, text) in [("4XX", "A refusal."), ("5XX", "A failure.")] {
        let content = json!({"application/json": {"schema": error}});
        responses.insert(
            status.into(),
            json!({"description": text, "content": content}),
        );
    }
}

fn describe_parameter(name: &str) -> Value {
    let text = json!({"type": "string", "minLength": 1});
    let number = |max: u64| json!({"type": "integer", "minimum": 0, "maximum": max});
    let (description, schema) = match name {
        "sandbox" => ("A name, an id, or an id's first 4 or more digits.", text),
        "image" => ("A name, with each `/` written as `%2F`.", text),
        "host" => ("A name, or an id's first 4 or more digits.", text),
        "checkpoint" => ("An id, a unique prefix, or a turn as `@N`.", text),
        "key" => ("The idempotency key of a running command.", text),
        "secret" => ("The name of a secret.", text),
        "volume" => ("The name of a volume.", text),
        "team" => ("The name of a team.", text),
        "token" => ("The id of a token.", text),
        "service" => (
            "A service of the group, or a model service such as `anthropic`.",
            text,
        ),
        "path" => ("The path at the service. It may have slashes.", text),
        "port" => ("A TCP port.", number(u16::MAX.into())),
        "turn" => ("The number of a turn.", number(i64::MAX as u64)),
        "node" => ("The number of a store node.", number(i64::MAX as u64)),
        _ => panic!("the path parameter {name} needs a description here"),
    };
    json!({
        "name": name, "in": "path", "required": true, "description": description, "schema": schema,
    })
}

/// Rust has no type that utoipa describes as raw bytes.
fn mark_bytes(body: &mut Value) {
    if let Some(bytes) = body["content"].get_mut(BYTES) {
        bytes["schema"] = json!({"type": "string", "format": "binary"});
    }
}

/// utoipa copies the schema of `T` into that of `Event<T>`. Generated clients need its name.
fn name_results(schemas: &mut Map<String, Value>) {
    let mut results = Vec::new();
    for (name, event) in schemas.iter_mut() {
        let Some(result) = name.strip_prefix("Event_") else {
            continue;
        };
        let variants = event["oneOf"].as_array_mut().into_iter().flatten();
        for copy in variants.filter_map(|v| v.pointer_mut("/properties/result")) {
            results.push((result.to_owned(), std::mem::replace(copy, refer_to(result))));
        }
    }
    for (name, schema) in results {
        schemas.entry(name).or_insert(schema);
    }
}

/// Turns the links of Rust's comments into plain names.
fn tidy_texts(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace("[`", "`").replace("`]", "`"),
        Value::Array(items) => items.iter_mut().for_each(tidy_texts),
        Value::Object(members) => members.values_mut().for_each(tidy_texts),
        _ => {}
    }
}
