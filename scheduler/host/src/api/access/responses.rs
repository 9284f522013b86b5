//! Shows a team its objects under their short names.

use std::io;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use futures::TryStreamExt;
use serde_json::Value;
use tidepool_proto::teams::qualify;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::api::responses::LINES;

/// The fields that hold the name of a sandbox, an image, a volume or a secret.
const NAMES: [&str; 6] = ["name", "sandbox", "parent", "source", "image", "secret"];
/// The fields below which users choose the keys.
const OF_USERS: [&str; 3] = ["metadata", "labels", "retention_labels"];

/// Shortens the names in the fields and in the errors of a response.
pub(super) fn shorten_names(response: Response, team: &str) -> Response {
    let place = locate_message(&response);
    rewrite_lines(response, team, move |line, prefix| {
        let mut document: Value = serde_json::from_str(line).ok()?;
        shorten_fields(&mut document, prefix);
        if let Some(Value::String(message)) = document.pointer_mut(place) {
            *message = shorten_words(message, prefix);
        }
        Some(document.to_string())
    })
}

/// Shortens the names only in the errors of a response. Each line keeps the order of its fields.
pub(super) fn shorten_errors(response: Response, team: &str) -> Response {
    let is_stream = (response.headers().get(CONTENT_TYPE)).is_some_and(|kind| kind == LINES);
    if !is_stream && !has_failed(&response) {
        return response;
    }
    let place = locate_message(&response);
    rewrite_lines(response, team, move |line, prefix| {
        let document: Value = serde_json::from_str(line).ok()?;
        let message = document.pointer(place)?.as_str()?;
        let quote = |text: &str| Value::from(text).to_string();
        let short = shorten_words(message, prefix);
        Some(line.replacen(&quote(message), &quote(&short), 1))
    })
}

fn has_failed(response: &Response) -> bool {
    response.status().as_u16() >= 400
}

/// Returns the JSON pointer to the message of an error in the lines of a response.
fn locate_message(response: &Response) -> &'static str {
    if has_failed(response) {
        "/message"
    } else {
        "/error/message"
    }
}

/// Passes each line that has the team's prefix to `rewrite`, with that prefix. `None` keeps a line.
fn rewrite_lines(
    response: Response,
    team: &str,
    rewrite: impl Fn(&str, &str) -> Option<String> + Send + 'static,
) -> Response {
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let prefix = qualify(Some(team), "");
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let lines = FramedRead::new(reader, LinesCodec::new()).map_ok(move |line| {
        let rewritten = line.contains(&prefix).then(|| rewrite(&line, &prefix));
        rewritten.flatten().unwrap_or(line) + "\n"
    });
    Response::from_parts(head, Body::from_stream(lines))
}

/// Removes the team's prefix from each word of a message that begins with it.
fn shorten_words(message: &str, prefix: &str) -> String {
    let is_in_word = |c: char| c.is_alphanumeric() || "._-/~".contains(c);
    let parts = message.split_inclusive(prefix).map(|part| {
        let before = part.strip_suffix(prefix);
        before
            .filter(|text| !text.ends_with(is_in_word))
            .unwrap_or(part)
    });
    parts.collect()
}

fn shorten_fields(value: &mut Value, prefix: &str) {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| shorten_fields(item, prefix)),
        Value::Object(fields) => {
            for (key, field) in fields {
                match field.as_str().and_then(|text| text.strip_prefix(prefix)) {
                    Some(short) if NAMES.contains(&key.as_str()) => *field = short.into(),
                    _ if OF_USERS.contains(&key.as_str()) => {}
                    _ => shorten_fields(field, prefix),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_loses_the_prefix_of_own_names_only() {
        let message = "lab~w and \"lab~x\" differ from biolab~w and /tmp/lab~w";
        let short = "w and \"x\" differ from biolab~w and /tmp/lab~w";
        assert_eq!(shorten_words(message, "lab~"), short);
    }
}
