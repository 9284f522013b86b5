//! Finds the command for a request that only follows its key. `run_exec` calls this. See
//! `docs/design/122-following-and-streams.md`.

use std::sync::Arc;

use tidepool_proto::api::{ExecRequest, SandboxState};
use tidepool_runtime::{ErrorKind as InitErrorKind, SandboxError};

use super::inherited::find_inherited_turn;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::deaths::handle_death;
use crate::operations::sleep::use_sandbox;
use crate::sandbox::Sandbox;
use crate::sandbox::commands::describe_request;
use crate::sandbox::copy::SandboxCopy;
use crate::store::records::StoredTurn;

/// Completes a request with the command of its job, if the sandbox has that job. The turn of the
/// job then has the same digest as if the first request had ended it.
pub(super) async fn complete_request(
    host: &Arc<Host>,
    sandbox: &Arc<Sandbox>,
    request: ExecRequest,
) -> Result<ExecRequest> {
    let key = &request.key;
    if host.store.find_turn(sandbox.id, key).await?.is_some() {
        return Ok(request);
    }
    let _using = use_sandbox(host, sandbox).await?;
    let (copy, variables) = {
        let mut state = sandbox.lock_turn_state().await;
        handle_death(host, sandbox, &mut state).await;
        // A fork that does not run still has the results of its ancestors.
        if sandbox.state() != SandboxState::Running
            && find_inherited_turn(host, sandbox, key).await?.is_some()
        {
            return Ok(request);
        }
        let running = sandbox.active_here(&mut state)?;
        let variables = Vec::from_iter(running.egress.iter().flat_map(|e| e.list_variables()));
        (SandboxCopy::of(running), variables)
    };
    for member in copy.list_members() {
        let describe = async {
            match member.init.describe(key).await {
                Err(SandboxError::Refused {
                    kind: InitErrorKind::NotFound,
                    ..
                }) => Ok(None),
                details => details.map(Some),
            }
        };
        if let Some(details) = sandbox.ask_init(&copy, describe).await? {
            let mut job = details.request;
            // The host has put the variables of secrets before those of the request.
            let added = job.env.iter().zip(&variables).take_while(|(a, b)| a == b);
            job.env.drain(..added.count());
            return Ok(ExecRequest {
                follow: true,
                ..describe_request(member.service, job)
            });
        }
    }
    Ok(request)
}

/// Finds the turn of a command whose job the sandbox lacks: its own, or that of an ancestor.
pub(super) async fn find_ended(host: &Host, sandbox: &Sandbox, key: &str) -> Result<Ended> {
    if let Some(turn) = host.store.find_turn(sandbox.id, key).await? {
        return Ok(Ended::Here(turn));
    }
    let inherited = find_inherited_turn(host, sandbox, key).await?;
    (inherited.map(Ended::BeforeFork)).ok_or_else(|| describe_unknown_key(sandbox, key))
}

/// The turn of a command that has ended.
pub(super) enum Ended {
    Here(StoredTurn),
    BeforeFork(StoredTurn),
}

pub(super) fn describe_unknown_key(sandbox: &Sandbox, key: &str) -> HostError {
    let name = &sandbox.record.name;
    let of_fork = if sandbox.record.lineage.is_empty() {
        ""
    } else {
        "; a fork has an earlier result only while its parent keeps that turn"
    };
    HostError::not_found(format!(
        "no command with key {key} runs or has ended in {name}{of_fork}; `tidepool command list` \
         lists the running commands"
    ))
}
