//! The settings with which init starts, in a container or in a microVM.

use crate::config::SandboxSpec;
use crate::error::{Context, Result, SandboxError};
use std::io::{PipeReader, PipeWriter, Write};
use tidepool_init::auth::Key;
use tidepool_init::message::Setup;
use tidepool_init::wire::Message;
use tidepool_init::{LIMITS_VARIABLE, WITH_OWN_SIZE};
use tidepool_proto::api::groups::ULIMITS;

/// Fills a pipe with the set-up that init reads from its standard input.
pub fn pipe_setup(spec: &SandboxSpec, key: &Key) -> Result<PipeReader> {
    let (reader, writer) = open_setup_pipe()?;
    write_setup(writer, spec, key).map(|()| reader)
}

pub(crate) fn open_setup_pipe() -> Result<(PipeReader, PipeWriter)> {
    std::io::pipe().context(|| "cannot create a pipe to init".into())
}

pub(crate) fn write_setup(mut pipe: PipeWriter, spec: &SandboxSpec, key: &Key) -> Result<()> {
    let variables = spec.env.iter().cloned().chain(describe_limits(spec));
    let variables = variables.chain(spec.own_size.then(|| WITH_OWN_SIZE.to_owned()));
    let setup = Setup {
        key: *key,
        user: (!spec.user.is_empty()).then(|| spec.user.clone()),
        cwd: (!spec.cwd.is_empty()).then(|| spec.cwd.clone().into_bytes()),
        env: variables.map(String::into_bytes).collect(),
    };
    let bytes = setup.encode();
    if bytes.len() > Setup::MAX {
        return Err(SandboxError::Invalid(format!(
            "the set-up of init has {} bytes; at most {} are possible: shorten the environment",
            bytes.len(),
            Setup::MAX
        )));
    }
    // The bytes fit into the pipe's buffer, so this does not wait for a reader.
    pipe.write_all(&bytes)
        .context(|| "cannot write to init".into())
}

fn describe_limits(spec: &SandboxSpec) -> Option<String> {
    let describe = |(number, name): (usize, &&str)| {
        let limit = spec.ulimits.get(*name)?;
        let [soft, hard] = [limit.soft, limit.hard].map(i64::cast_unsigned);
        Some(format!("{name}:{number}:{soft}:{hard}"))
    };
    let limits = Vec::from_iter(ULIMITS.iter().enumerate().filter_map(describe));
    (!limits.is_empty()).then(|| format!("{LIMITS_VARIABLE}={}", limits.join(",")))
}
