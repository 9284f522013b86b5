//! Starts the programs of a group, each once the services that it waits for are ready. A creation
//! does this, and so does a restore that has brought back no processes.

use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use tidepool_proto::api::groups::{DependencyCondition, Group, HealthCheck};
use tidepool_runtime::{ExitStatus, SandboxError};
use tidepool_scheduler_core::groups::health::{HealthCounter, choose_start_limit};
use tidepool_scheduler_core::groups::volumes::lies_in_root;
use tidepool_scheduler_core::groups::{GroupSpec, find_default, find_service};
use tokio::sync::watch;

use super::program::{Program, ProgramState};
use crate::backend::instance::Member;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::operations::image_settings::{list_differences, make_missing_dirs};
use crate::progress::Reporter;
use crate::sandbox::hooks::{Hook, run_hook};
use crate::sandbox::{RunningSandbox, Sandbox};
use crate::turn::command::exit_status;

/// An error shows so many lines of a program's output.
const SHOWN_LINES: usize = 12;

/// Whether a service has met a condition, or why it never will. `None` while that is open.
type Outcome = Option<Result<(), String>>;

#[derive(Clone, Default)]
struct Progress {
    started: Outcome,
    healthy: Outcome,
    completed: Outcome,
    is_done: bool,
}

struct GroupStart<'a> {
    group: &'a Group,
    first_checks_ms: &'a [u64],
    members: &'a [Member],
    report: &'a Reporter,
    /// A service starts also if those that it waits for have failed.
    is_lenient: bool,
    progress: watch::Sender<Vec<Progress>>,
}

/// Brings up the services of a new group, and returns warnings. Does nothing for other sandboxes.
pub(crate) async fn start_new_group(
    host: &HostContext,
    running: &RunningSandbox,
    report: &Reporter,
) -> Result<Vec<String>> {
    let (spec, members) = (&running.local.spec, running.instance.list_members());
    let Some(plan) = &spec.group else {
        return Ok(Vec::new());
    };
    let (group, mut warnings) = (&plan.group, Vec::new());
    for (position, (service, member)) in group.services.iter().zip(members).enumerate() {
        let is_default = position == find_default(group);
        let mut dirs = Vec::from_iter(is_default.then_some(&spec.cwd).or(service.cwd.as_ref()));
        for mount in &service.mounts {
            dirs.extend(lies_in_root(group, &mount.volume).then_some(&mount.target));
        }
        make_missing_dirs(member, &dirs).await?;
        let command = service.command.as_deref().unwrap_or_default();
        let differences = list_differences(&member.init, command).await?.into_iter();
        warnings.extend(differences.map(|text| format!("service {}: {text}", service.name)));
    }
    match GroupStart::new(plan, members, report).run(host).await {
        Ok(()) => Ok(warnings),
        Err(mut e) => {
            (e.message).extend(warnings.iter().map(|text| format!("; note that in {text}")));
            Err(e)
        }
    }
}

/// Does what follows a restore, a move or a fork: starts the programs of a group that came back
/// without processes, and runs the hook.
pub(crate) async fn finish_restore(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &RunningSandbox,
) {
    if let Some(plan) = &running.local.spec.group {
        let (members, report) = (running.instance.list_members(), Reporter::silent());
        let start = GroupStart {
            is_lenient: true,
            ..GroupStart::new(plan, members, &report)
        };
        let started = tokio::select! {
            started = start.run_if_missing(host) => started,
            lost = host.wait_for_lost_lease() => Err(lost),
        };
        if let Err(e) = started {
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot start all services");
            sandbox.notices.lock().programs_at_risk = Some(e.message);
        }
    }
    run_hook(sandbox, running, Hook::OnRestore).await;
}

impl<'a> GroupStart<'a> {
    fn new(plan: &'a GroupSpec, members: &'a [Member], report: &'a Reporter) -> Self {
        Self {
            group: &plan.group,
            first_checks_ms: &plan.first_checks_ms,
            members,
            report,
            is_lenient: false,
            progress: watch::Sender::new(vec![Progress::default(); members.len()]),
        }
    }

    fn find_program(&self, position: usize) -> Program<'a> {
        Program {
            service: &self.group.services[position],
            init: &self.members[position].init,
        }
    }

    async fn run_if_missing(&self, host: &HostContext) -> Result<()> {
        for position in 0..self.members.len() {
            let program = self.find_program(position);
            if program.has_command() && program.read_state().await? == ProgramState::NeverStarted {
                return self.run(host).await;
            }
        }
        Ok(())
    }

    async fn run(&self, host: &HostContext) -> Result<()> {
        let mut starts = Vec::new();
        for position in 0..self.members.len() {
            starts.push(self.bring_up(position));
        }
        let all = async {
            match self.is_lenient {
                true => join_all(starts).await.into_iter().collect::<Result<()>>(),
                false => try_join_all(starts).await.map(drop),
            }
        };
        let limit_s = choose_start_limit(self.group);
        tokio::select! {
            started = all => started,
            lost = host.wait_for_lost_lease() => Err(lost),
            () = tokio::time::sleep(Duration::from_secs(limit_s.into())) => {
                Err(self.describe_timeout(limit_s))
            }
        }
    }

    fn describe_timeout(&self, limit_s: u32) -> HostError {
        let progress = self.progress.borrow();
        let late = self.group.services.iter().zip(progress.iter());
        let late = late.filter(|(_, progress)| !progress.is_done);
        let names = Vec::from_iter(late.map(|(service, _)| service.name.as_str())).join(", ");
        HostError::invalid(format!(
            "these services are not ready after {limit_s} seconds: {names}"
        ))
    }

    fn note(&self, position: usize, change: impl FnOnce(&mut Progress)) {
        self.progress.send_modify(|all| change(&mut all[position]));
    }

    fn tell(&self, stage: &str) {
        let done = self.progress.borrow().iter().filter(|p| p.is_done).count();
        (self.report).progress(stage, done as u64, Some(self.members.len() as u64));
    }

    async fn bring_up(&self, position: usize) -> Result<()> {
        let service = &self.group.services[position];
        let done = self.start_and_follow(position).await;
        let why = done.as_ref().err().map_or("", |e| e.message.as_str());
        self.note(position, |own| {
            for outcome in [&mut own.started, &mut own.healthy, &mut own.completed] {
                outcome.get_or_insert_with(|| Err(why.to_owned()));
            }
            own.is_done = true;
        });
        // Nobody misses a service that is only an optional dependency.
        let dependents = self.group.services.iter().flat_map(|own| &own.depends_on);
        let dependents = Vec::from_iter(dependents.filter(|own| own.service == service.name));
        let is_optional = !dependents.is_empty() && dependents.iter().all(|own| own.optional);
        if is_optional { Ok(()) } else { done }
    }

    async fn start_and_follow(&self, position: usize) -> Result<()> {
        let program = self.find_program(position);
        let name = &program.service.name;
        for dependency in &program.service.depends_on {
            let other = find_service(self.group, &dependency.service).unwrap_or(position);
            let met = self.wait_for(other, dependency.condition).await;
            if !dependency.optional && !self.is_lenient {
                met.map_err(HostError::invalid)?;
            }
        }
        self.tell(&format!("starting {name}"));
        if program.has_command() {
            program.start().await.map_err(|e| match e {
                SandboxError::Refused { text, .. } => {
                    HostError::invalid(format!("service {name}: {text}"))
                }
                other => other.into(),
            })?;
        }
        self.note(position, |own| own.started = Some(Ok(())));
        let is_awaited = self.is_awaited_to_end(name);
        if let Some(check) = &program.service.health_check {
            self.tell(&format!("waiting until {name} is healthy"));
            let first_ms = self.first_checks_ms.get(position).copied().unwrap_or(0);
            let healthy = follow_health(program, check, Duration::from_millis(first_ms)).await?;
            self.note(position, |own| own.healthy = Some(healthy.clone()));
            // A program that is meant to end may do so before its first check.
            let is_done = program.read_state().await? == ProgramState::Ended(ExitStatus::Code(0));
            if !is_awaited && !is_done {
                healthy.map_err(HostError::invalid)?;
            }
        }
        if is_awaited && program.has_command() {
            self.tell(&format!("waiting until {name} has ended"));
            let status = program.wait_for_end().await?;
            if status != ExitStatus::Code(0) {
                return Err(HostError::invalid(describe_end(program, status).await));
            }
        }
        self.note(position, |own| own.completed = Some(Ok(())));
        Ok(())
    }

    fn is_awaited_to_end(&self, name: &str) -> bool {
        let mut all = self.group.services.iter().flat_map(|own| &own.depends_on);
        all.any(|own| own.service == name && own.condition == DependencyCondition::Completed)
    }

    async fn wait_for(&self, position: usize, wanted: DependencyCondition) -> Result<(), String> {
        let mut changes = self.progress.subscribe();
        loop {
            let own = changes.borrow_and_update()[position].clone();
            let outcome = match wanted {
                DependencyCondition::Started => own.started,
                DependencyCondition::Healthy => own.healthy,
                DependencyCondition::Completed => own.completed,
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
            // This holds the sender, so the wait cannot fail.
            let _ = changes.changed().await;
        }
    }
}

/// Checks a service until it is healthy, or returns why it never will be.
async fn follow_health(
    program: Program<'_>,
    check: &HealthCheck,
    first_check: Duration,
) -> Result<Result<(), String>> {
    let (since, mut counter) = (Instant::now(), HealthCounter::new(check));
    tokio::select! {
        () = tokio::time::sleep(first_check) => {}
        // A program that has ended has no temporary server.
        ended = program.wait_for_end(), if program.has_command() => drop(ended?),
    }
    loop {
        let failure = program.check_health(check).await?;
        if let ProgramState::Ended(status) = program.read_state().await? {
            return Ok(Err(describe_end(program, status).await));
        }
        let Some(why) = failure else {
            return Ok(Ok(()));
        };
        match counter.note_failure(since.elapsed()) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => {
                let (name, output) = (&program.service.name, quote_output(program).await);
                let text = format!("service {name} is unhealthy; its last check failed: {why}");
                return Ok(Err(text + &output));
            }
        }
    }
}

async fn describe_end(program: Program<'_>, status: ExitStatus) -> String {
    let (name, code) = (
        &program.service.name,
        exit_status(status, false).shell_code(),
    );
    let output = quote_output(program).await;
    format!("service {name} ended with code {code}{output}")
}

/// The group goes away after a failed start, so its error has to bring the output along.
async fn quote_output(program: Program<'_>) -> String {
    let output = program.read_last_output().await.unwrap_or_default();
    let lines = Vec::from_iter(output.trim().lines());
    match &lines[lines.len().saturating_sub(SHOWN_LINES)..] {
        [] => String::new(),
        last => format!("; its last output: {:?}", last.join("\n")),
    }
}
