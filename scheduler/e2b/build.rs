//! Compiles the messages in `wire`, and keeps their descriptors for the JSON encoding.

use std::error::Error;
use std::path::Path;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=wire");
    let files = protox::compile(["process.proto", "filesystem.proto"], ["wire"])?;
    let descriptors = Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(descriptors, files.encode_to_vec())?;
    prost_build::Config::new()
        .enable_type_names()
        .btree_map(["."])
        .compile_fds(files)?;
    Ok(())
}
