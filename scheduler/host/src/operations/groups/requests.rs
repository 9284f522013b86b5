//! Lists, stops and starts the services of a running group, for the API. A stop and a start are
//! turns. The container of a stopped service stays, with its files and its address.

use tidepool_proto::api::groups::{Service, ServiceStatus};

use super::program::{Program, ProgramState};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::{SERVICE_JOB, generate_key};
use crate::sandbox::Sandbox;
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::guard::TurnGuard;
use crate::turn::command::FinishedCommand;

pub(crate) async fn list_services(host: &Host, which: &SandboxRef) -> Result<Vec<ServiceStatus>> {
    let sandbox = host.sandboxes.find(which)?;
    let Some(plan) = &sandbox.record.spec.group else {
        return Ok(Vec::new());
    };
    let (copy, mut all) = (sandbox.find_copy().await?, Vec::new());
    for (service, member) in plan.services().iter().zip(copy.instance.list_members()) {
        let init = &member.init;
        let program = Program { service, init };
        all.push(sandbox.ask_init(&copy, program.describe()).await?);
    }
    Ok(all)
}

/// One service of a running group.
pub(crate) struct ChosenService<'a> {
    host: &'a Host,
    sandbox: &'a Sandbox,
    service: &'a Service,
    copy: SandboxCopy,
}

impl<'a> ChosenService<'a> {
    pub(crate) async fn find(host: &'a Host, sandbox: &'a Sandbox, name: &str) -> Result<Self> {
        let service = sandbox.record.choose_service(Some(name))?;
        Ok(Self {
            host,
            sandbox,
            service: service.ok_or_else(|| HostError::failed("a named service is missing"))?,
            copy: sandbox.find_copy().await?.enter(Some(name)),
        })
    }

    fn as_program(&self) -> Program<'_> {
        Program {
            service: self.service,
            init: &self.copy.init,
        }
    }

    /// Ends its program, and then all its other processes.
    pub(crate) async fn stop(&self) -> Result<ServiceStatus> {
        let (sandbox, copy, program) = (self.sandbox, &self.copy, self.as_program());
        sandbox.ask_init(copy, program.ask_to_stop()).await?;
        let kill = async {
            program.kill_all().await?;
            match program.read_state().await? {
                ProgramState::Runs => program.wait_for_end().await.map(drop),
                _ => Ok(()),
            }
        };
        sandbox.ask_init(copy, kill).await?;
        self.end_turn("stop", &mut sandbox.begin_turn().await).await
    }

    /// Starts its program unless that runs, and waits neither for other services nor for health.
    pub(crate) async fn start(&self) -> Result<ServiceStatus> {
        let (sandbox, copy, program) = (self.sandbox, &self.copy, self.as_program());
        if !program.has_command() {
            let text = format!("the service {} has no program", self.service.name);
            return Err(HostError::invalid(text));
        }
        // No checkpoint may fall between the old job and the new one.
        let mut guard = sandbox.begin_turn().await;
        sandbox.active_here(&mut guard)?;
        sandbox.running_as(copy, &mut guard)?;
        let start = async {
            if let ProgramState::Ended(_) = program.read_state().await? {
                copy.init.forget(SERVICE_JOB).await?;
            }
            program.start().await
        };
        if let Err(e) = start.await {
            return Err(sandbox.explain_failure(&guard, e.into()));
        }
        self.end_turn("start", &mut guard).await
    }

    async fn end_turn(&self, verb: &str, guard: &mut TurnGuard<'_>) -> Result<ServiceStatus> {
        let (sandbox, name) = (self.sandbox, &self.service.name);
        let TurnGuard { state, boundary } = guard;
        sandbox.active_here(state)?;
        (sandbox.running_as(&self.copy, state)?.jobs).mark_service_changed(name);
        let turn = FinishedCommand::of_work(generate_key(verb), format!("({verb} {name})"));
        (sandbox
            .turns(self.host)
            .end_turn(state, turn, Some(boundary)))
        .await?;
        let status = self.as_program().describe().await;
        status.map_err(|e| sandbox.explain_failure(state, e.into()))
    }
}
