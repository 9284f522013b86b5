//! The routes under `/v1/strict`. Each has the handler of its plain route, and refuses a request
//! with a field that this host would ignore.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::error::{HostError, Result};

const PREFIX: &str = "/v1/strict/";

/// Each row has the path below `sandboxes`, the name and the deed of the operation, and a note.
#[rustfmt::skip]
const ROUTES: [(&str, &str, &str, &str); 6] = [
    ("", "create_sandbox", "Creates and starts a sandbox",
        "Hosts before 0.4 lack this route, so they refuse too."),
    ("/{sandbox}/exec", "run_exec", "Runs a command as one turn",
        "Hosts before 0.5 lack this route. They would run a command with a `service` in another \
         one."),
    ("/{sandbox}/fork", "fork_sandbox", "Creates a fork", ""),
    ("/{sandbox}/forks", "fork_many", "Creates many forks", ""),
    ("/{sandbox}/restore", "restore_sandbox", "Restores a sandbox", ""),
    ("/{sandbox}/rollback", "roll_back", "Rolls a sandbox back", ""),
];

/// Describes the strict routes in the `paths` of the OpenAPI document, after their plain routes.
pub(super) fn add_operations(paths: &mut Value) {
    for (path, name, deed, note) in ROUTES {
        let mut operation = paths[format!("/v1/sandboxes{path}")]["post"].clone();
        operation["operationId"] = format!("{name}_strictly").into();
        operation["summary"] =
            format!("{deed}, unless this host would ignore a field of the request.").into();
        if !note.is_empty() {
            operation["description"] = note.into();
        }
        paths[format!("{PREFIX}sandboxes{path}")]["post"] = operation;
    }
}

/// The JSON of a request. On a strict route, an unknown field is an error.
pub(super) struct Checked<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Checked<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        if !request.uri().path().starts_with(PREFIX) {
            let plain = Json::<T>::from_request(request, state).await;
            return Ok(Self(plain.map_err(IntoResponse::into_response)?.0));
        }
        let strict = Json::<Strict<T>>::from_request(request, state).await;
        let known = strict.map_err(IntoResponse::into_response)?.0.into_known();
        known.map(Self).map_err(IntoResponse::into_response)
    }
}

/// A request whose unknown fields are an error.
#[derive(Deserialize)]
pub(super) struct Strict<T> {
    #[serde(flatten)]
    known: T,
    #[serde(flatten)]
    unknown: BTreeMap<String, IgnoredAny>,
}

impl<T> Strict<T> {
    pub(super) fn into_known(self) -> Result<T> {
        if let Some(field) = self.unknown.keys().next() {
            return Err(HostError::invalid(format!(
                "this host does not know the setting \"{field:.80}\"; correct it, or \
                 upgrade the host"
            )));
        }
        Ok(self.known)
    }
}
