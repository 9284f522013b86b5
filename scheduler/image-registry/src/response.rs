//! Reads the responses of registries and their token services.

use std::time::Instant;

use reqwest::Response;
use serde_json::Value;
use tidepool_outbound::read_retry_after;
use tidepool_proto::ErrorKind;

use crate::error::{RegistryError, Result, Retry};

/// The limit for all bodies but blobs.
const MAX_BODY_BYTES: usize = 16 << 20;

pub(crate) async fn read_body(mut response: Response) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await? {
        body.extend_from_slice(&piece);
        if body.len() > MAX_BODY_BYTES {
            let text = format!("its response has more than {MAX_BODY_BYTES} bytes");
            return Err(RegistryError::new(ErrorKind::Invalid, text));
        }
    }
    Ok(body)
}

/// Turns a refusal into an error, which tells whether and when to try again.
pub(crate) async fn require_success(response: Response) -> Result<Response> {
    if response.status().is_success() {
        return Ok(response);
    }
    let (status, pause) = (
        response.status().as_u16(),
        read_retry_after(response.headers()),
    );
    let body = read_body(response).await.unwrap_or_default();
    let envelope: Value = serde_json::from_slice(&body).unwrap_or_default();
    let first = &envelope["errors"][0];
    let text = match first["message"].as_str() {
        Some(message) => message.to_owned(),
        None if body.is_empty() => format!("status {status}"),
        None => String::from_utf8_lossy(&body).into_owned(),
    };
    // Some registries have the exact cause only in their code.
    let status = match (status, first["code"].as_str().unwrap_or_default()) {
        (408 | 429 | 500.., _) => status,
        (_, "TOOMANYREQUESTS") => 429,
        (_, "UNAUTHORIZED" | "DENIED") => 403,
        (_, "BLOB_UNKNOWN" | "MANIFEST_UNKNOWN" | "NAME_UNKNOWN" | "NOT_FOUND") => 404,
        _ => status,
    };
    let mut error = RegistryError::of_status(status, &text);
    if let Some(pause) = pause.filter(|_| error.retry == Retry::Soon) {
        error.retry = Retry::At(Instant::now() + pause);
        error.message += &format!("; it asks for a pause of {} s", pause.as_secs());
    }
    Err(error)
}
