//! The host client as the command line uses it: with a progress line, and with failures that tell
//! the user what to do next. `main` creates one [`Client`] and passes it to the command.
//!
//! It repeats only requests with an idempotency key: repeating others may be unsafe.

use std::io;
use std::path::Path;
use std::time::Duration;

use tidepool_host_client::{
    Call, Certificate, ClientError, Endpoint, HostClient, Notice, TEAM, calls,
};
use tidepool_proto::ErrorKind;
use tidepool_proto::teams::Token;

use crate::expiry::warn_of_expiry;
use crate::failure::Failure;
use crate::human;
use crate::learned_hosts::LearnedHosts;
use crate::progress::ProgressLine;
use crate::ui::Ui;

/// The directory of the client certificate if `TIDEPOOL_IDENTITY` is unset.
const DEFAULT_IDENTITY: &str = "/etc/tidepool/user";
const TOKEN_CHECK_TIME: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) host: HostClient,
    has_named_hosts: bool,
    has_token: bool,
    ui: Ui,
}

impl Client {
    /// Makes a client of `hosts`, or of the socket if there are none.
    pub(crate) fn new(socket: &Path, hosts: &[Endpoint], ui: Ui) -> Result<Self, Failure> {
        let endpoints = match hosts {
            [] => vec![Endpoint::Socket(socket.to_owned())],
            hosts => hosts.to_vec(),
        };
        let dir = std::env::var_os("TIDEPOOL_IDENTITY").unwrap_or_else(|| DEFAULT_IDENTITY.into());
        let token = read_token()?;
        if token.is_none() && hosts.iter().any(|host| matches!(host, Endpoint::Host(_))) {
            warn_of_expiry(dir.as_ref(), ui);
        }
        let mut host =
            HostClient::new(endpoints, Certificate::InDirectory(dir.into())).with_version_check();
        if let Some(token) = &token {
            host = host.with_token(token);
        }
        let host = host.with_observer(move |request, status, delay| {
            let delay = human::micros(u64::try_from(delay.as_micros()).unwrap_or(u64::MAX));
            ui.detail(&format!("{request}: {status} after {delay}"));
        });
        Ok(Self {
            host,
            has_named_hosts: !hosts.is_empty(),
            has_token: token.is_some(),
            ui,
        })
    }

    /// Returns a client that falls back on the other hosts of the cluster. The client of a socket
    /// has no certificate for those hosts.
    pub(crate) async fn with_learned_hosts(mut self) -> Self {
        let named = self.host.endpoints();
        if named.iter().any(|host| matches!(host, Endpoint::Socket(_))) {
            return self;
        }
        let authority = read_token().ok().flatten().map(|token| token.authority);
        let identity = std::env::var_os("TIDEPOOL_IDENTITY");
        let Some(learned) = LearnedHosts::locate((format!("{named:?} {authority:?}"), identity))
        else {
            return self;
        };
        let ui = self.ui;
        let tell = move |spare: &Endpoint| {
            if let Endpoint::Host(addr) = spare {
                ui.note(&format!(
                    "no named host answers; asking {addr} of the same cluster"
                ));
            }
        };
        self.host = self.host.with_spares(learned.read(), tell);
        learned.refresh(&self.host).await;
        self
    }

    /// Returns a client that acts as a member of a team.
    pub(crate) fn for_team(mut self, team: &str) -> Self {
        self.host = self.host.with_header(TEAM, team);
        self
    }

    /// Returns a client that shows the certificate in `dir`.
    pub(crate) fn with_identity(&self, dir: &Path) -> Self {
        let certificate = Certificate::InDirectory(dir.to_owned());
        Self {
            host: self.host.clone().with_certificate(certificate),
            ..*self
        }
    }

    /// Warns if the certificate in `dir` is about to expire.
    pub(crate) fn warn_of_expiry(&self, dir: &Path) {
        warn_of_expiry(dir, self.ui);
    }

    pub(crate) fn has_named_hosts(&self) -> bool {
        self.has_named_hosts
    }

    /// Returns the host's refusal of the token, if there is one. A host closes the connections of a
    /// revoked token without a word.
    pub(crate) async fn find_token_refusal(&self) -> Option<String> {
        if !self.has_token {
            return None;
        }
        let call = calls::show_caller();
        let asked = tokio::time::timeout(TOKEN_CHECK_TIME, self.ask(&call));
        let failure = asked.await.ok()?.err()?;
        (failure.kind() == Some(ErrorKind::Denied)).then_some(failure.message)
    }

    /// Sends a call, shows its progress if it has any, and returns its result.
    pub(crate) async fn ask<T>(&self, call: &Call<T>) -> Result<T, Failure> {
        let mut line = None;
        let show = |progress| self.show_notice(&mut line, Notice::Progress(progress));
        let result = self.host.follow(call, show).await;
        result.map_err(|e| describe_error(e, line))
    }

    /// Like [`Self::ask`], for a request with an idempotency key. If its daemon is lost, another
    /// one is asked.
    pub(crate) async fn ask_keyed<T>(&self, call: &Call<T>) -> Result<T, Failure> {
        let mut line = None;
        let show = |notice| self.show_notice(&mut line, notice);
        let result = self.host.follow_keyed(call, show).await;
        result.map_err(|e| describe_error(e, line))
    }

    fn show_notice(&self, line: &mut Option<ProgressLine>, notice: Notice) {
        match notice {
            Notice::Progress(progress) => line
                .get_or_insert_with(|| ProgressLine::new(self.ui))
                .show(&progress),
            Notice::Repeated(why) => {
                let lost = describe_error(ClientError::Lost(why), line.take());
                self.ui
                    .note(&format!("{}; asking another host", lost.message));
            }
        }
    }
}

/// Ends the progress line, and names its last stage if the connection was lost.
fn describe_error(error: ClientError, line: Option<ProgressLine>) -> Failure {
    match error {
        ClientError::Lost(why) => describe_loss(&why, line.as_ref().and_then(|l| l.stage())),
        error => error.into(),
    }
}

/// There is no option for it: other users can read a command line.
fn read_token() -> Result<Option<Token>, Failure> {
    let token = std::env::var_os("TIDEPOOL_TOKEN").map(|text| text.to_string_lossy().parse());
    token
        .transpose()
        .map_err(|e| Failure::usage(format!("TIDEPOOL_TOKEN: {e}")))
}

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        let failure = Failure::new(e.kind(), human::escape(&e.to_string()));
        match e {
            ClientError::Api { error, .. } => error.into(),
            ClientError::Lost(why) => describe_loss(&why, None),
            ClientError::NoSocket { path, source } => {
                explain_socket(&path, &source).unwrap_or(failure)
            }
            ClientError::BadCertificate { .. } | ClientError::CertificateRefused(_) => failure
                .hint("a member of a team sets TIDEPOOL_TOKEN, from `tidepool token create`")
                .hint(
                    "or create a certificate on a host: tidepool-store issue-client --role user \
                 --data /var/lib/tidepool/store --out DIR; then set TIDEPOOL_IDENTITY=DIR",
                ),
            ClientError::Unexpected { start, .. } => {
                let failure =
                    failure.hint("compare `tidepool --version` with `tidepool-host --version`");
                match start {
                    Some(text) => failure.hint(format!("the answer was: {}", human::escape(&text))),
                    None => failure,
                }
            }
            _ => failure,
        }
    }
}

fn describe_loss(why: &str, stage: Option<&str>) -> Failure {
    let stage = stage.map_or(String::new(), |s| format!(" while {}", human::escape(s)));
    Failure::unavailable(format!(
        "the connection to the host daemon was lost{stage}: {why}"
    ))
    .hint("the daemon may have finished the request; check with `tidepool sandbox list`")
    .with_unknown_outcome()
}

/// Explains the usual reasons why a socket takes no connection.
fn explain_socket(socket: &Path, e: &io::Error) -> Option<Failure> {
    let socket = socket.display();
    Some(match e.kind() {
        io::ErrorKind::PermissionDenied => Failure::new(
            ErrorKind::Denied,
            format!("no permission to connect to the host daemon at {socket}: {e}"),
        )
        .hint("run the command as root, or as a user with write access to the socket"),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            Failure::unavailable(format!("no host daemon answers at {socket}: {e}"))
                .hint("start it with: systemctl start tidepool-host")
                .hint("or without systemd: tidepool-host --state-dir /var/lib/tidepool")
                .hint("if it listens on another socket, set --socket PATH or TIDEPOOL_SOCKET")
        }
        _ => return None,
    })
}
