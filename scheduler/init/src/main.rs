//! `tidepool-init`: PID 1 of a sandbox.
//!
//! It runs jobs for the host and reaps orphans. It owns the pipes and terminals of its jobs, so
//! that CRIU can dump and restore the whole process tree. For the same reason it has one thread,
//! one `ppoll` loop and plain descriptors. It drops connections that a restore breaks.
//!
//! Nothing inside the sandbox is trusted. Files are read with a limit and without waiting, and only
//! a peer with the key is obeyed.
//!
//! As a job, the same program is the tool for file requests: see [`files`] and [`ssh`]. It is also
//! the [`parent`] of every other job, and looks after the program of a [`service`].

mod confine;
mod connection;
mod differences;
mod files;
mod filters;
mod freezes;
mod input_history;
mod job;
mod job_options;
mod limits;
mod log;
mod output_buffer;
mod output_order;
mod own_size;
mod parent;
mod passed_signals;
mod remains;
mod server;
mod service;
mod spawn;
mod ssh;
mod sys;
mod users;

use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::process::ExitCode;
use tidepool_init::message::Setup;
use tidepool_init::wire::Message;
use tidepool_init::{CONFINE_ARGUMENT, LISTENER_VARIABLE, PORT, PORT_VARIABLE};

const EXIT_BAD_SETUP: u8 = 64;
const EXIT_CANNOT_DETACH_STDIO: u8 = 65;
const EXIT_CANNOT_LISTEN: u8 = 66;
const EXIT_CANNOT_CONFINE: u8 = 67;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    match arguments.next().as_deref() {
        Some("files") => {
            let arguments = Vec::from_iter(arguments);
            return ssh::run(&arguments).unwrap_or_else(|| files::run(&arguments));
        }
        Some(CONFINE_ARGUMENT) => {
            let Err(_) = confine::run(&arguments.next().unwrap_or_default());
            return ExitCode::from(EXIT_CANNOT_CONFINE);
        }
        Some("parent") => parent::run(),
        Some("supervise") => {
            return service::supervise(&Vec::from_iter(std::env::args_os().skip(2)));
        }
        Some("differences") => {
            return differences::print_all(&Vec::from_iter(std::env::args_os().skip(2)));
        }
        Some("end-all") => return service::end_all(),
        _ => {}
    }
    // The host discards standard error, so each failure has its own exit code. The host does not
    // report these codes.
    let mut input = Vec::new();
    let read = io::stdin()
        .take(Setup::MAX as u64 + 1)
        .read_to_end(&mut input);
    let setup = match (read, Setup::decode(&input)) {
        (Ok(n), Ok(setup)) if n <= Setup::MAX => setup,
        _ => return ExitCode::from(EXIT_BAD_SETUP),
    };
    // Clears a spare copy of the key. The server keeps its own, which jobs cannot read.
    input.fill(0);
    let Ok(listener) = open_listener() else {
        return ExitCode::from(EXIT_CANNOT_LISTEN);
    };
    if sys::detach_stdio().is_err() {
        return ExitCode::from(EXIT_CANNOT_DETACH_STDIO);
    }
    sys::prepare_process();
    let mut server = server::Server::new(setup, listener);
    loop {
        if server.run_once().is_err() {
            // Only `ppoll` can fail: for lack of memory, or if a job lowered init's limit of open
            // files. Wait, because an exit would end every job.
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }
}

/// Returns the socket on which the host connects.
fn open_listener() -> io::Result<TcpListener> {
    let listener = match std::env::var_os(LISTENER_VARIABLE) {
        Some(_) => io::stdout().as_fd().try_clone_to_owned()?.into(),
        None => {
            let port = std::env::var(PORT_VARIABLE).ok();
            let port = port.and_then(|port| port.parse().ok());
            TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(PORT)))?
        }
    };
    listener.set_nonblocking(true).map(|()| listener)
}
