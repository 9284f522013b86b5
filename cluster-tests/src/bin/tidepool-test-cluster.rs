//! `tidepool-test-cluster COMMAND...`: runs tests of a client against three real hosts.

use std::process::{Command, ExitCode};
use std::sync::atomic::AtomicBool;

use tidepool_cluster_tests::clients::run_timed_client;
use tidepool_cluster_tests::signals::stop_on_signals;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let Some(program) = arguments
        .next()
        .filter(|word| word != "--help" && word != "-h")
    else {
        eprintln!("usage: tidepool-test-cluster COMMAND [ARGUMENT]...");
        eprintln!("Only COMMAND reaches the hosts, since it runs in their network namespaces.");
        eprintln!("cluster-tests/src/clients.rs lists its variables.");
        return ExitCode::from(2);
    };
    // Ctrl-C ends the client. This process stays to clean up.
    static IGNORED: AtomicBool = AtomicBool::new(false);
    stop_on_signals(&IGNORED).expect("signals can be handled");
    let status = run_timed_client(Command::new(program).args(arguments));
    ExitCode::from(status.code().unwrap_or(1) as u8)
}
