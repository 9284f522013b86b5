//! The scripted model, served from the process of `tests/agents.rs` or `bench/turns`.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use tidepool_model_server::server::{Behavior, ModelServer};
use tokio::runtime::{Builder, Runtime};

use crate::network::run_in;

/// A model on the loopback. Dropping it ends it.
pub struct ScriptedModel {
    server: Arc<ModelServer>,
    runtime: Runtime,
    pub port: u16,
}

impl ScriptedModel {
    pub fn start(behavior: Behavior) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let model = Self {
            server: ModelServer::new(behavior),
            runtime: runtime.expect("a thread"),
            port: listener.local_addr().expect("an address").port(),
        };
        model.serve_listener(listener);
        model
    }

    /// Also listens on the loopback of a process in another network namespace.
    pub fn listen_beside(&self, pid: u32, port: u16) {
        let netns = File::open(format!("/proc/{pid}/ns/net")).expect("the process lives");
        self.listen_in(&netns, port);
    }

    /// Also listens on the loopback of another network namespace.
    pub fn listen_in(&self, netns: &File, port: u16) {
        self.listen_at(netns, (Ipv4Addr::LOCALHOST, port).into());
    }

    /// Also listens at an address of another network namespace.
    pub fn listen_at(&self, netns: &File, address: SocketAddr) {
        let listener = run_in(netns, || TcpListener::bind(address));
        self.serve_listener(listener.expect("a free port"));
    }

    fn serve_listener(&self, listener: TcpListener) {
        let server = self.server.clone();
        self.runtime.spawn(async {
            listener.set_nonblocking(true)?;
            server.serve(listener.try_into()?).await
        });
    }

    /// Returns the options that give a sandbox this model.
    pub fn options(&self) -> [String; 3] {
        let port = self.port;
        ["anthropic", "gemini", "openai"]
            .map(|name| format!("--model-url={name}=http://127.0.0.1:{port}"))
    }

    /// Counts how often the model was asked for a step.
    pub fn count_requests(&self, step: usize) -> usize {
        self.server.asked().iter().filter(|s| **s == step).count()
    }
}
