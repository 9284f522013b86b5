//! Middleware that refuses a request with a parameter or a field that its operation does not have.
//! It compares the request with the OpenAPI document before the request wakes a sandbox or goes to
//! another host. See `docs/design/95-api-document.md`.

use std::sync::LazyLock;

use axum::body::HttpBody;
use axum::extract::{MatchedPath, Query, Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tidepool_proto::release::VERSION;

use super::responses::{BYTES, read_body};
use crate::error::{HostError, Result};

pub(super) async fn refuse_unknown_names(
    State(document): State<&'static LazyLock<Value>>,
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Result<Response> {
    if request.uri().query().is_none() && request.body().is_end_stream() {
        return Ok(next.run(request).await);
    }
    let Some(operation) = Operation::find(document, route.as_str(), request.method()) else {
        // The router refuses the method.
        return Ok(next.run(request).await);
    };
    operation.check_query(request.uri())?;
    if operation.content().get(BYTES).is_some() {
        return Ok(next.run(request).await);
    }
    let (head, body) = request.into_parts();
    let body = match read_body(body, route.as_str()).await {
        Ok(body) => body,
        Err(refusal) => return Ok(refusal.into_response()),
    };
    operation.check_body(&body)?;
    Ok(next.run(Request::from_parts(head, body.into())).await)
}

struct Operation<'a> {
    document: &'a Value,
    route: &'a str,
    description: &'a Value,
}

impl<'a> Operation<'a> {
    fn find(document: &'a Value, route: &'a str, method: &Method) -> Option<Self> {
        let method = method.as_str().replace("HEAD", "GET").to_lowercase();
        Some(Self {
            document,
            route,
            description: document["paths"][route].get(method)?,
        })
    }

    /// Returns the descriptions of its body by content type, or null if it takes no body.
    fn content(&self) -> &'a Value {
        &self.description["requestBody"]["content"]
    }

    fn check_query(&self, uri: &Uri) -> Result<()> {
        let query = Query::<Vec<(String, String)>>::try_from_uri(uri);
        for (name, _) in query.map_err(|e| HostError::invalid(e.body_text()))?.0 {
            let is_known = list_items(&self.description["parameters"])
                .any(|known| known["in"] == "query" && known["name"] == name);
            // Clients send it for the sake of hosts of 0.8. It has no effect here.
            let is_retired = self.route == "/v1/compose/read" && name == "newer_fields";
            if !is_known && !is_retired {
                return Err(describe_unknown("parameter", &name));
            }
        }
        Ok(())
    }

    fn check_body(&self, body: &[u8]) -> Result<()> {
        if body.is_empty() || self.content().get("text/plain").is_some() {
            return Ok(());
        }
        let mut body: Value = serde_json::from_slice(body)
            .map_err(|e| HostError::invalid(format!("the request's body is not JSON: {e}")))?;
        // A client that was generated from the document of 0.8 sends this default.
        if self.route == "/v1/sandboxes"
            && body["accept_older"] == false
            && let Some(fields) = body.as_object_mut()
        {
            fields.remove("accept_older");
        }
        let without_fields = json!({"properties": {}});
        let schema = self.content()["application/json"].get("schema");
        match find_unknown_field(self.document, schema.unwrap_or(&without_fields), &body) {
            Some(path) => Err(describe_unknown("field", &path[1..])),
            None => Ok(()),
        }
    }
}

fn describe_unknown(kind: &str, name: &str) -> HostError {
    HostError::invalid(format!(
        "this host does not know the {kind} \"{name:.200}\" at this place; correct it, or \
         look in the changelog if the client is of another release than {VERSION}"
    ))
}

fn list_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the path of a field that `schema` lacks, such as `.mounts[0].colour`. Values of a wrong
/// type are left to the handler.
fn find_unknown_field(document: &Value, schema: &Value, value: &Value) -> Option<String> {
    if !value.is_object() && !value.is_array() {
        return None;
    }
    let parts = list_parts(document, schema, value);
    let find_keyword = |keyword: &str| parts.iter().find_map(|part| part.get(keyword));
    let Some(fields) = value.as_object() else {
        let schema = find_keyword("items")?;
        return list_items(value).enumerate().find_map(|(index, item)| {
            find_unknown_field(document, schema, item).map(|rest| format!("[{index}]{rest}"))
        });
    };
    let of_map = find_keyword("additionalProperties").filter(|schema| schema.is_object());
    fields.iter().find_map(|(name, field)| {
        let of_field = parts.iter().find_map(|part| part["properties"].get(name));
        let rest = match of_field.or(of_map) {
            Some(schema) => find_unknown_field(document, schema, field),
            None => find_keyword("properties").map(|_| String::new()),
        };
        rest.map(|rest| format!(".{name}{rest}"))
    })
}

/// Lists the schemas that describe `value` together. Of an enum, these are the variant whose tag
/// `value` has, or else all variants.
fn list_parts<'a>(document: &'a Value, schema: &'a Value, value: &Value) -> Vec<&'a Value> {
    let mut inner = Vec::from_iter(list_items(&schema["oneOf"]));
    if let Some(variant) = inner.iter().copied().find(|one| has_tag_of(one, value)) {
        inner = vec![variant];
    }
    inner.extend(list_items(&schema["allOf"]));
    let target = schema["$ref"].as_str();
    inner.extend(target.and_then(|target| document.pointer(target.strip_prefix('#')?)));
    let mut parts = vec![schema];
    for part in inner {
        parts.extend(list_parts(document, part, value));
    }
    parts
}

fn has_tag_of(variant: &Value, value: &Value) -> bool {
    let mut fields = variant["properties"].as_object().into_iter().flatten();
    fields.any(|(name, field)| {
        matches!(field["enum"].as_array().map(Vec::as_slice), Some([tag]) if *tag == value[name])
    })
}
