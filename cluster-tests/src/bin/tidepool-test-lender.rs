//! `tidepool-test-lender host|cluster SOCKET`: keeps daemons for several tests. `pool.rs` starts it.

use std::path::Path;
use std::process::ExitCode;

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::clients::FaultyCluster;
use tidepool_cluster_tests::pool::lend;

fn main() -> ExitCode {
    match &Vec::from_iter(std::env::args())[1..] {
        [kind, socket] if kind == "host" => lend(Path::new(socket), TestHost::new),
        [kind, socket] if kind == "cluster" => lend(Path::new(socket), FaultyCluster::start),
        _ => {
            eprintln!("usage: tidepool-test-lender host|cluster SOCKET");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
