//! One SSH connection: the login, the replies to requests, and a task for each channel.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use russh::keys::PrivateKey;
use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::server::{Auth, ChannelOpenHandle, Config, Handler, Msg, Session, VerifiedPublicKey};
use russh::{Channel, ChannelId, Disconnect, Pty, kex};
use tidepool_basics::tasks;
use tidepool_host_client::ClientError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

use crate::channel::ClientChannel;
use crate::flow::Flow;
use crate::login::{Destination, Login};
use crate::ports::{Listener, check_address, forward_inward};
use crate::session::serve_session;
use crate::sftp::SFTP;

/// The input that a client may send without waiting. The way to it is only a pipe.
const WINDOW_BYTES: u32 = 512 << 10;
/// With a large backlog, the client may send so much for each pause. `russh` cannot close a window.
const SLOW_WINDOW_BYTES: u32 = 256;
const SLOW_PAUSE: Duration = Duration::from_millis(20);
/// A client may insist on one of these key exchanges, which `russh` does not offer by default.
const LARGE_GROUPS: [kex::Name; 4] = [
    kex::DH_G18_SHA512,
    kex::DH_G17_SHA512,
    kex::DH_G16_SHA512,
    kex::DH_G15_SHA512,
];

/// The reason why a connection has failed.
#[derive(Debug, thiserror::Error)]
pub enum SshError {
    /// The sandbox is out of reach, or has no such user.
    #[error(transparent)]
    Login(#[from] ClientError),
    #[error("the SSH connection has failed: {0}")]
    Protocol(#[from] russh::Error),
}

/// Serves the client at the other end of `stream`, until it leaves.
///
/// It asks the client for no credential, so `stream` must lead to a process of the same user.
pub async fn serve(
    to: Destination,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<(), SshError> {
    let key = Ed25519Keypair::from_seed(&rand::random::<[u8; 32]>());
    let mut config = Config::default();
    config.keys = vec![PrivateKey::from(key)];
    config.preferred.kex.to_mut().extend(LARGE_GROUPS);
    config.window_size = WINDOW_BYTES;
    // Each forwarded connection is a channel, and only the user's own client opens channels.
    config.max_channels = usize::MAX;
    config.event_buffer_size = 64;
    config.inactivity_timeout = None;
    let connection = Connection {
        to,
        login: None,
        flow: Arc::default(),
        listeners: HashMap::new(),
    };
    let running = russh::server::run_stream(Arc::new(config), stream, connection).await?;
    match running.await {
        // Clients leave without a word, for example at Ctrl-C.
        Err(SshError::Protocol(russh::Error::IO(_))) => Ok(()),
        ended => ended,
    }
}

struct Connection {
    to: Destination,
    login: Option<Arc<Login>>,
    flow: Arc<Flow>,
    /// The ports of `ssh -R`.
    listeners: HashMap<u32, AbortOnDropHandle<()>>,
}

impl Connection {
    fn login(&self) -> Result<Arc<Login>, russh::Error> {
        self.login.clone().ok_or(russh::Error::NotAuthenticated)
    }
}

/// Each request of a session also reaches that channel's task, which carries it out.
impl Handler for Connection {
    type Error = SshError;

    async fn auth_none(&mut self, user: &str) -> Result<Auth, SshError> {
        self.login = Some(Arc::new(Login::open(self.to.clone(), user).await?));
        Ok(Auth::Accept)
    }

    /// Libraries insist on a password or a key. Any will do, since the token is the credential.
    async fn auth_password(&mut self, user: &str, _: &str) -> Result<Auth, SshError> {
        self.auth_none(user).await
    }

    async fn auth_publickey(
        &mut self,
        user: &str,
        _: VerifiedPublicKey<'_>,
    ) -> Result<Auth, SshError> {
        self.auth_none(user).await
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        session: &mut Session,
    ) -> Result<(), SshError> {
        let channel = ClientChannel::new(channel, self.flow.clone());
        let (login, client) = (self.login()?, session.handle());
        tasks::spawn(async move {
            // A master of ControlPersist would keep the name from a new sandbox.
            if serve_session(login.clone(), channel).await && login.is_sandbox_gone().await {
                let (reason, text) = (Disconnect::ByApplication, "the sandbox is gone".into());
                let _ = client.disconnect(reason, text, String::new()).await;
            }
        });
        reply.accept().await;
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), SshError> {
        let (login, flow) = (self.login()?, self.flow.clone());
        let address = (host.to_owned(), port);
        tasks::spawn(forward_inward(login, address, (channel, reply), flow));
        Ok(())
    }

    async fn tcpip_forward(
        &mut self,
        host: &str,
        port: &mut u32,
        session: &mut Session,
    ) -> Result<bool, SshError> {
        let (login, wished) = (self.login()?, *port);
        // Like sshd by default, it listens only on the loopback for a wildcard.
        let is_wildcard = ["", "*", "0.0.0.0", "::"].contains(&host);
        let inside = if is_wildcard { "localhost" } else { host };
        let open = async move { Listener::open(login, check_address(inside, wished)?).await };
        match open.await {
            Ok(listener) => {
                *port = listener.port.into();
                let served = listener.serve(host.into(), session.handle(), self.flow.clone());
                let task = AbortOnDropHandle::new(tasks::spawn(served));
                self.listeners.insert(*port, task);
                Ok(true)
            }
            Err(e) => {
                (self.to.warn)(&format!("cannot forward from {host}:{wished}: {e}"));
                Ok(false)
            }
        }
    }

    async fn cancel_tcpip_forward(
        &mut self,
        _: &str,
        port: u32,
        _: &mut Session,
    ) -> Result<bool, SshError> {
        Ok(self.listeners.remove(&port).is_some())
    }

    async fn data(&mut self, _: ChannelId, _: &[u8], _: &mut Session) -> Result<(), SshError> {
        if self.flow.has_large_backlog() {
            tokio::time::sleep(SLOW_PAUSE).await;
        }
        Ok(())
    }

    fn adjust_window(&mut self, _: ChannelId, _: u32) -> u32 {
        if self.flow.has_large_backlog() {
            SLOW_WINDOW_BYTES
        } else {
            WINDOW_BYTES
        }
    }

    async fn window_adjusted(
        &mut self,
        channel: ChannelId,
        bytes: u32,
        _: &mut Session,
    ) -> Result<(), SshError> {
        self.flow.set_window(channel, bytes);
        Ok(())
    }

    async fn pty_request(
        &mut self,
        channel: ChannelId,
        _: &str,
        _: u32,
        _: u32,
        _: u32,
        _: u32,
        _: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), SshError> {
        Ok(session.channel_success(channel)?)
    }

    async fn env_request(
        &mut self,
        channel: ChannelId,
        _: &str,
        _: &str,
        session: &mut Session,
    ) -> Result<(), SshError> {
        Ok(session.channel_success(channel)?)
    }

    async fn shell_request(
        &mut self,
        channel: ChannelId,
        session: &mut Session,
    ) -> Result<(), SshError> {
        Ok(session.channel_success(channel)?)
    }

    async fn exec_request(
        &mut self,
        channel: ChannelId,
        _: &[u8],
        session: &mut Session,
    ) -> Result<(), SshError> {
        Ok(session.channel_success(channel)?)
    }

    async fn subsystem_request(
        &mut self,
        channel: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), SshError> {
        match name {
            SFTP => Ok(session.channel_success(channel)?),
            _ => Ok(session.channel_failure(channel)?),
        }
    }

    async fn x11_request(
        &mut self,
        channel: ChannelId,
        _: bool,
        _: &str,
        _: &str,
        _: u32,
        session: &mut Session,
    ) -> Result<(), SshError> {
        Ok(session.channel_failure(channel)?)
    }
}
