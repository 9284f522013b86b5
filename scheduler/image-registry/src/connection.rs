//! Sends requests for one repository to one server, and logs in whenever the server asks for it.

use std::sync::Arc;

use oci_spec::distribution::Reference;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;
use tokio::sync::Mutex;

use crate::error::{RegistryError, Result};
use crate::login::{Authorization, Challenge};
use crate::response::require_success;

/// The most logins for one request. A token that another request has fetched may have ended too.
const MAX_LOGINS: usize = 3;

/// Clones share their login.
#[derive(Clone)]
pub(crate) struct Connection {
    client: Client,
    /// The URL of `/v2/`.
    base: Url,
    /// The image's name at this server.
    pub(crate) reference: Reference,
    account: Option<RegistryCredentials>,
    login: Arc<Mutex<Login>>,
    /// Why HTTPS failed, if this is plain HTTP in its place.
    pub(crate) tls_failure: Option<String>,
}

struct Login {
    /// The last challenge. It also serves for a 401 that has none.
    challenge: Option<Challenge>,
    authorization: Authorization,
}

impl Connection {
    /// Greets the server, and answers its challenge.
    pub(crate) async fn open(
        client: Client,
        scheme: &str,
        reference: Reference,
        account: Option<RegistryCredentials>,
    ) -> Result<Self> {
        let base = Url::parse(&format!("{scheme}://{}/v2/", reference.resolve_registry()));
        let base = base.map_err(|e| RegistryError::new(ErrorKind::Invalid, e.to_string()))?;
        let greeting = client.get(base.clone()).send().await?;
        let mut challenge = Challenge::read(greeting.headers());
        if matches!(
            greeting.status(),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        ) {
            require_success(greeting).await?;
        }
        if let Some(Challenge::Bearer(service)) = &mut challenge {
            // The greeting names no repository, so its scope can only be an example.
            service.scope = None;
        }
        let login = Login {
            challenge,
            authorization: Authorization::Anonymous,
        };
        let this = Self {
            client,
            base,
            reference,
            account,
            login: Arc::new(Mutex::new(login)),
            tls_failure: None,
        };
        this.log_in(None, &Authorization::Anonymous).await?;
        Ok(this)
    }

    /// Begins a request for a path within the repository.
    pub(crate) fn prepare(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{}/{path}", self.base, self.reference.repository());
        self.client.request(method, url)
    }

    /// Sends a request without a body. Any status but 2xx is an error.
    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let (request, mut logins) = (request.build()?, 0);
        loop {
            let used = self.login.lock().await.authorization.clone();
            let copy = request.try_clone().expect("the request has no body");
            let response = used
                .apply(RequestBuilder::from_parts(self.client.clone(), copy))
                .send()
                .await?;
            // The target of a redirect must not choose where the account goes.
            let is_challenge = response.status() == StatusCode::UNAUTHORIZED
                && response.url().origin() == self.base.origin();
            if !is_challenge
                || logins == MAX_LOGINS
                || !self
                    .log_in(Challenge::read(response.headers()), &used)
                    .await?
            {
                return require_success(response).await;
            }
            logins += 1;
        }
    }

    /// Replaces a refused authorization. Returns whether another try can succeed.
    async fn log_in(&self, challenge: Option<Challenge>, refused: &Authorization) -> Result<bool> {
        let (mut login, account) = (self.login.lock().await, self.account.as_ref());
        if login.authorization != *refused {
            return Ok(true);
        }
        login.challenge = challenge.or(login.challenge.take());
        match &login.challenge {
            None => Ok(false),
            Some(Challenge::Basic) => {
                login.authorization = Authorization::of_account(account);
                Ok(login.authorization != *refused)
            }
            Some(Challenge::Bearer(service)) => {
                let token = service
                    .fetch_token(&self.client, account, self.reference.repository())
                    .await?;
                login.authorization = Authorization::Bearer(token);
                Ok(true)
            }
        }
    }
}
