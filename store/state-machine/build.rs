//! Compiles `command.proto`. Messages of client requests come from `tidepool-proto`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=command.proto");
    println!("cargo::rerun-if-changed=../../proto/wire");
    let files = protox::compile(["command.proto"], [".", "../../proto/wire"])?;
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    config.extern_path(".tidepool.store", "::tidepool_proto::wire");
    for message in ["RegisterHost", "LeaveSandbox"] {
        config.extern_path(
            format!(".tidepool.store.{message}"),
            format!("::tidepool_proto::hosts::{message}"),
        );
    }
    config.compile_fds(files)?;
    Ok(())
}
