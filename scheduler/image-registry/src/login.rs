//! Answers the challenge of a registry: with a password, or with a token from its token service.

use http_auth::{ChallengeParser, ChallengeRef};
use reqwest::header::{CONTENT_TYPE, HeaderMap, WWW_AUTHENTICATE};
use reqwest::{Client, RequestBuilder, Url};
use serde_json::Value;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;

use crate::credentials::IDENTITY_TOKEN_USER;
use crate::error::{RegistryError, Result, Retry};
use crate::response::{read_body, require_success};

/// The proof that goes with each request.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Authorization {
    Anonymous,
    Basic(RegistryCredentials),
    Bearer(String),
}

impl Authorization {
    pub(crate) fn of_account(account: Option<&RegistryCredentials>) -> Self {
        account.cloned().map_or(Self::Anonymous, Self::Basic)
    }

    pub(crate) fn apply(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::Anonymous => request,
            Self::Basic(account) => request.basic_auth(&account.username, Some(&account.password)),
            Self::Bearer(token) => request.bearer_auth(token),
        }
    }
}

#[derive(Clone)]
pub(crate) enum Challenge {
    Basic,
    Bearer(TokenService),
}

#[derive(Clone)]
pub(crate) struct TokenService {
    realm: Url,
    service: Option<String>,
    /// The rights to ask for, with spaces between them. Default: to pull from the repository.
    pub(crate) scope: Option<String>,
}

impl Challenge {
    /// Reads the challenge of a response. Of several, it prefers that for a token.
    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        headers.get(WWW_AUTHENTICATE)?;
        let values = headers
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(|value| value.to_str().ok());
        let mut challenges =
            values.flat_map(|value| ChallengeParser::new(value).map_while(|parsed| parsed.ok()));
        let service = challenges.find_map(|challenge| TokenService::parse(&challenge));
        Some(service.map_or(Self::Basic, Self::Bearer))
    }
}

impl TokenService {
    fn parse(challenge: &ChallengeRef<'_>) -> Option<Self> {
        let read = |name: &str| {
            let (_, value) = challenge
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
            Some(value.to_unescaped()).filter(|value| !value.is_empty())
        };
        let realm = read("realm").filter(|_| challenge.scheme.eq_ignore_ascii_case("bearer"))?;
        Some(Self {
            realm: realm.parse().ok()?,
            service: read("service"),
            scope: read("scope"),
        })
    }

    pub(crate) async fn fetch_token(
        &self,
        client: &Client,
        account: Option<&RegistryCredentials>,
        repository: &str,
    ) -> Result<String> {
        let sent = self.build_request(client, account, repository).send().await;
        let response = require_success(sent?)
            .await
            .map_err(|e| match (e.retry, e.kind) {
                // OAuth refuses a token that has ended with status 400.
                (Retry::Never, kind) if kind != ErrorKind::Denied => {
                    RegistryError::of_status(401, &e.message)
                }
                _ => e,
            })?;
        let body: Value = serde_json::from_slice(&read_body(response).await?).unwrap_or_default();
        let read = |name: &str| body[name].as_str().filter(|token| !token.is_empty());
        let token = read("token")
            .or_else(|| read("access_token"))
            .map(String::from);
        token.ok_or_else(|| {
            RegistryError::new(ErrorKind::Failed, "its token service sends no token")
        })
    }

    fn build_request(
        &self,
        client: &Client,
        account: Option<&RegistryCredentials>,
        repository: &str,
    ) -> RequestBuilder {
        let to_pull = format!("repository:{repository}:pull");
        let (scope, mut url) = (
            self.scope.as_deref().unwrap_or(&to_pull),
            self.realm.clone(),
        );
        let mut fields = Vec::from_iter(self.service.as_deref().map(|name| ("service", name)));
        let Some(identity) = account.filter(|account| account.username == IDENTITY_TOKEN_USER)
        else {
            fields.extend(scope.split(' ').map(|right| ("scope", right)));
            url.query_pairs_mut().extend_pairs(fields);
            return Authorization::of_account(account).apply(client.get(url));
        };
        fields.extend([
            ("scope", scope),
            ("client_id", "tidepool"),
            ("grant_type", "refresh_token"),
            ("refresh_token", identity.password.as_str()),
        ]);
        let form = serde_urlencoded::to_string(fields).expect("pairs of texts are a form");
        client
            .post(url)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(form)
    }
}
