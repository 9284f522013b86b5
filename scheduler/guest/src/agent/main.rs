//! `tidepool-guest`: PID 1 of a microVM. It starts one sandbox, observes it, and serves the host.
//!
//! It prepares all that needs no disk, and the host then saves the guest as a template. `server`
//! takes requests: `sandbox` starts init, `observer` runs the inspector, `standstill` brackets a
//! stop of the guest, and `network` relays connections.

mod child;
mod exercise;
mod host;
mod network;
mod observer;
mod sandbox;
mod server;
mod standstill;
mod system;

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use tidepool_runtime::vm::inside::AGENT_ADDRESS;

fn main() -> Result<()> {
    ensure!(
        std::process::id() == 1,
        "tidepool-guest runs only inside a microVM"
    );
    std::panic::set_hook(Box::new(|panic| system::end_machine(panic)));
    run().map_err(|e| system::end_machine(format!("{e:#}")))
}

fn run() -> Result<()> {
    system::prepare_kernel().context("preparing the kernel")?;
    let probes = observer::Probes::load().context("loading the probes")?;
    let network = network::Network::set_up().context("setting up the network")?;
    system::set_priority(system::AGENT_PRIORITY)?;
    let agent = Arc::new(server::Agent::new(probes, network));
    let listener = TcpListener::bind((AGENT_ADDRESS, tidepool_guest::PORT))?;
    network::serve_each(&listener, move |stream| agent.serve(stream))
}
