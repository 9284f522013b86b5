//! Admits requests by the API key, by a team's token or by a sandbox's access token. Each function
//! returns the [`Gateway`] that acts for the caller. See `docs/design/82-teams.md`.

use std::sync::Arc;

use axum::http::HeaderMap;
use tidepool_proto::teams::{Token, is_team_name};

use crate::error::{Code, Error, Result};
use crate::gateway::{Credential, Gateway, find_header, is_same_secret};

const API_KEY: &str = "X-API-Key";
const ACCESS_TOKEN: &str = "X-Access-Token";
/// The length of a sandbox's id without its team.
const PLAIN_ID_BYTES: usize = 23;

fn refuse(header: &str) -> Error {
    Code::Unauthenticated.because(format!("the header {header} is missing or wrong"))
}

pub(crate) async fn admit_api_key(
    gateway: &Arc<Gateway>,
    headers: &HeaderMap,
) -> Result<Arc<Gateway>> {
    let key = find_header(headers, API_KEY).unwrap_or("");
    if gateway.is_api_key(key) {
        return Ok(gateway.clone());
    }
    let token = key.parse().map_err(|_| refuse(API_KEY))?;
    gateway.admit(Credential::Token(token)).await
}

/// Takes a key or a token out of a request, since no sandbox may see one.
pub(crate) fn remove_api_key(gateway: &Gateway, headers: &mut HeaderMap) {
    let key = find_header(headers, API_KEY).unwrap_or("");
    if gateway.is_api_key(key) || key.parse::<Token>().is_ok() {
        headers.remove(API_KEY);
    }
}

/// Returns the team with whose name the id of a sandbox ends.
pub(crate) fn find_team_of(id: &str) -> Option<&str> {
    id.get(PLAIN_ID_BYTES..).filter(|team| is_team_name(team))
}

/// The holder of one sandbox's access token.
pub(crate) struct Holder<'a> {
    pub(crate) sandbox: &'a str,
    /// The id of the team's token with which it got that. Empty for the API key.
    pub(crate) token_id: &'a str,
}

impl<'a> Holder<'a> {
    /// Checks the access token of a request for a sandbox.
    pub(crate) fn prove(
        gateway: &Gateway,
        sandbox: &'a str,
        headers: &'a HeaderMap,
    ) -> Result<Self> {
        let sent = find_header(headers, ACCESS_TOKEN).unwrap_or("");
        let (token_id, _) = sent.split_once('.').unwrap_or_default();
        let holder = Self { sandbox, token_id };
        let is_right = is_same_secret(sent, &holder.derive_access_token(gateway));
        is_right
            .then_some(holder)
            .ok_or_else(|| refuse(ACCESS_TOKEN))
    }

    pub(crate) fn derive_access_token(&self, gateway: &Gateway) -> String {
        let team = find_team_of(self.sandbox);
        gateway.derive_access_token_of(team.map(|team| (team, self.token_id)), self.sandbox)
    }

    /// Fails if the token behind a proven holder has ended.
    pub(crate) async fn admit(
        &self,
        gateway: &Arc<Gateway>,
        is_charged: bool,
    ) -> Result<Arc<Gateway>> {
        if find_team_of(self.sandbox).is_none() {
            return Ok(gateway.clone());
        }
        let id = self.token_id.to_owned();
        gateway.admit(Credential::Proven { id, is_charged }).await
    }
}
