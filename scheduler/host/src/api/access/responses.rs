//! Shows a team its objects under their short names.

use std::io;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures::TryStreamExt;
use serde_json::Value;
use tidepool_proto::teams::qualify;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

/// The fields that hold the name of a sandbox, an image or a secret.
const NAMES: [&str; 6] = ["name", "sandbox", "parent", "source", "image", "secret"];
/// The fields below which users choose the keys.
const OF_USERS: [&str; 2] = ["metadata", "labels"];

/// Rewrites a response that has one JSON document in each line.
pub(super) fn shorten_names(response: Response, team: &str) -> Response {
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let prefix = qualify(Some(team), "");
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let lines = FramedRead::new(reader, LinesCodec::new()).map_ok(move |mut line| {
        if line.contains(&prefix)
            && let Ok(mut document) = serde_json::from_str(&line)
        {
            shorten_fields(&mut document, &prefix);
            line = document.to_string();
        }
        line + "\n"
    });
    Response::from_parts(head, Body::from_stream(lines))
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
