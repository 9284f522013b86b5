//! Compiles the messages in `wire`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=wire");
    let files = protox::compile(["client.proto"], ["wire"])?;
    prost_build::Config::new()
        .bytes(["."])
        // Much larger than the other results.
        .boxed("Response.op.assignment")
        .compile_fds(files)?;
    Ok(())
}
