//! One build of a template. It reports to the template's record, so any gateway knows its state.

use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{
    BuildBase, BuildEvent, BuildImage, ForkRequest, ImageInfo, RegistryCredentials,
};

use super::launch::{Launch, READY_TIME, find_snapshot_of_build};
use super::record::{Build, Failure, LogEntry, Resources, Status};
use super::steps::{BASE, FINALIZE, Plan, Source, Step, TOOLS_STEP};
use super::template::{Template, name_snapshot, remove_sandbox};
use crate::error::{Code, Error, Result, allow};
use crate::gateway::{Gateway, check_image_name};
use crate::host::generate_id;
use crate::record::{Phase, Record, now_ms};
use crate::sandbox::Sandbox;

const REPORT_PAUSE: Duration = Duration::from_millis(300);
const HEARTBEAT_MS: u64 = 10_000;
/// The time that a client has to read the whole log of a build that has ended.
const LOG_TIME: Duration = Duration::from_secs(120);
/// The most bytes of a log entry or a failure. Output of one pause is one entry.
const MAX_MESSAGE: usize = 2000;
/// The image of the SDKs' `from_base_image`, and the default template that stands in for it.
const BASE_IMAGE: (&str, &str) = ("e2bdev/base", "base");

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Definition {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Registry>,
    force: Option<bool>,
    steps: Option<Vec<Step>>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
}

#[derive(Deserialize)]
struct Registry {
    #[serde(rename = "type")]
    kind: String,
    username: Option<String>,
    password: Option<String>,
}

pub(super) struct TemplateBuild {
    template: Template,
    id: String,
    resources: Resources,
    /// The log since the last report. `true` marks the output of commands.
    unreported: Mutex<Vec<(bool, String)>>,
}

/// A failure of the builder, with the number of its own step.
struct StepFailure {
    failure: Failure,
    number: Option<u32>,
}

type Outcome<T> = std::result::Result<T, Failure>;

fn fail_at(step: &str) -> impl Fn(Error) -> Failure + '_ {
    move |error| Failure {
        message: error.message,
        step: Some(step.to_owned()),
    }
}

/// Shortens a text in its middle.
fn shorten(text: &str) -> String {
    if text.len() <= MAX_MESSAGE {
        return text.to_owned();
    }
    let (bytes, half) = (text.as_bytes(), MAX_MESSAGE / 2);
    let [start, end] = [&bytes[..half], &bytes[bytes.len() - half..]].map(String::from_utf8_lossy);
    format!("{start}\n[...]\n{end}")
}

async fn has_image(gateway: &Gateway, name: &str) -> Result<bool> {
    let found = gateway.host.ask(calls::show_image(name)).await;
    allow(Code::NotFound, found).map(|image| image.is_some())
}

impl TemplateBuild {
    pub(super) fn new(template: Template, build: &Build) -> Self {
        Self {
            template,
            id: build.id.clone(),
            resources: build.resources,
            unreported: Mutex::default(),
        }
    }

    /// Builds, and records the result. Ends early if the template is deleted.
    pub(super) async fn run(self, definition: Definition) {
        let recorded = self.run_reported(&definition).await;
        if let Err(error) = recorded {
            tracing::warn!(
                build = self.id,
                error = error.message,
                "a template's build ended"
            );
            if error.code == Code::NotFound {
                let _ = remove_sandbox(&self.template.gateway, &name_snapshot(&self.id)).await;
            }
            return;
        }
        // Every gateway reads all annotations again and again, so they must not stay long.
        tokio::time::sleep(LOG_TIME).await;
        let shortened = self.template.update_record(|record| {
            let builds = record.builds.iter_mut().filter(|b| b.id == self.id);
            builds.for_each(|b| b.shorten_log(if b.failure.is_some() { 2 } else { 0 }));
            Ok(())
        });
        let _ = shortened.await;
    }

    async fn run_reported(&self, definition: &Definition) -> Result<()> {
        let (finished, mut outcome) = tokio::sync::oneshot::channel();
        let work = async {
            let _ = finished.send(self.build(definition).await);
            std::future::pending().await
        };
        let reports = async {
            let mut reported_ms = now_ms();
            loop {
                let ended = tokio::time::timeout(REPORT_PAUSE, &mut outcome).await;
                let ended: Option<Outcome<()>> = ended.ok().and_then(|sent| sent.ok());
                let log = std::mem::take(&mut *self.unreported.lock());
                if ended.is_some() || !log.is_empty() || reported_ms + HEARTBEAT_MS < now_ms() {
                    self.report(&log, ended.as_ref()).await?;
                    reported_ms = now_ms();
                }
                if ended.is_some() {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            never = work => never,
            result = reports => result,
        }
    }

    async fn report(&self, log: &[(bool, String)], ended: Option<&Outcome<()>>) -> Result<()> {
        let ms = now_ms();
        let updated = self.template.update_record(|record| {
            let build = record.builds.iter_mut().find(|build| build.id == self.id);
            let build = build.filter(|build| build.status != Status::Error);
            let build = build.ok_or_else(|| Code::NotFound.because("the build was given up"))?;
            // Only the answer to an earlier try of this report was lost.
            if build.updated_ms == ms && build.has_ended() {
                return Ok(());
            }
            build.updated_ms = ms;
            build.log.extend(log.iter().map(|(_, text)| LogEntry {
                ms,
                message: shorten(text.trim_end()),
            }));
            match ended {
                Some(Ok(())) => {
                    build.status = Status::Ready;
                    let tags = std::mem::take(&mut build.wanted_tags);
                    record.assign_tags(&self.id, &tags, ms);
                }
                Some(Err(Failure { message, step })) => {
                    build.status = Status::Error;
                    let (message, step) = (shorten(message), step.clone());
                    build.failure = Some(Failure { message, step });
                }
                None => {}
            }
            Ok(())
        });
        updated.await.map(drop)
    }

    fn log(&self, text: String) {
        self.unreported.lock().push((false, text));
    }

    fn log_output(&self, text: &str) {
        let mut log = self.unreported.lock();
        match log.last_mut() {
            Some((true, output)) => *output = shorten(&format!("{output}{text}")),
            _ => log.push((true, shorten(text))),
        }
    }

    async fn build(&self, definition: &Definition) -> Outcome<()> {
        let (base, parent) = self.find_base(definition).await.map_err(fail_at(BASE))?;
        let image = match &parent {
            Some(parent) => {
                let plan = Plan::on_template(&parent.user, parent.workdir.as_deref());
                self.build_image(definition, &base, plan).await
            }
            None => match self
                .build_image(definition, &base, Plan::on_image(true))
                .await
            {
                // A failed step is not cached, so the next build tries again.
                Err(failed) if failed.number == Some(TOOLS_STEP) => {
                    self.log("warning: cannot install the missing tools; going on".into());
                    let plan = Plan::on_image(false);
                    self.build_image(definition, &base, plan).await
                }
                built => built,
            },
        };
        let image = image.map_err(|failed| failed.failure)?;
        let given = |command: &Option<String>| command.clone().filter(|c| !c.is_empty());
        let mut commands = (given(&definition.start_cmd), given(&definition.ready_cmd));
        if let (Some(parent), (None, None)) = (parent, &commands) {
            commands = (parent.start_command, parent.ready_command);
        }
        let launch = Launch {
            user: image.user,
            workdir: Some(image.cwd).filter(|cwd| !cwd.is_empty()),
            start_command: commands.0,
            ready_command: commands.1,
            resources: self.resources,
        };
        let taken = self.take_snapshot(image.name, &launch).await;
        taken.map_err(fail_at(FINALIZE))
    }

    /// Returns the start of the build, and the template that it comes from.
    async fn find_base(&self, definition: &Definition) -> Result<(BuildBase, Option<Launch>)> {
        let gateway = &self.template.gateway;
        if let Some(registry) = &definition.from_image_registry
            && registry.kind != "registry"
        {
            let kind = &registry.kind;
            return Err(Error::not_offered(format!(
                "credentials of the type {kind}"
            )));
        }
        let name = match (&definition.from_template, &definition.from_image) {
            (Some(template), None) => {
                if let Some(parent) = find_snapshot_of_build(gateway, template).await? {
                    let base = BuildBase::ImageOfSandbox { name: parent.name };
                    return Ok((base, Some(parent.launch)));
                }
                let image = template.strip_suffix(":default").unwrap_or(template);
                if !has_image(gateway, check_image_name(image)?).await? {
                    return Err(
                        Code::NotFound.because(format!("there is no template {template:?}"))
                    );
                }
                image
            }
            (None, Some(image)) => {
                let is_base = image == BASE_IMAGE.0 && !has_image(gateway, BASE_IMAGE.0).await?;
                if is_base && has_image(gateway, BASE_IMAGE.1).await? {
                    BASE_IMAGE.1
                } else {
                    image
                }
            }
            _ => return Err(Error::invalid("name either fromImage or fromTemplate")),
        };
        Ok((
            BuildBase::Image {
                name: check_image_name(name)?.into(),
            },
            None,
        ))
    }

    async fn build_image(
        &self,
        definition: &Definition,
        base: &BuildBase,
        mut plan: Plan,
    ) -> std::result::Result<ImageInfo, StepFailure> {
        let outside = |failure| StepFailure {
            failure,
            number: None,
        };
        let steps = definition.steps.as_deref().unwrap_or_default();
        plan.add_steps(steps).map_err(outside)?;
        let registry = definition.from_image_registry.as_ref();
        let request = BuildImage {
            base: Some(base.clone()),
            steps: plan.steps,
            fresh_from: match definition.force {
                Some(true) => Some(0),
                _ => plan.fresh_from,
            },
            credentials: registry.map(|registry| RegistryCredentials {
                username: registry.username.clone().unwrap_or_default(),
                password: registry.password.clone().unwrap_or_default(),
            }),
            network: true,
            disk_bytes: self.resources.disk_mb.map(|mb| u64::from(mb) << 20),
            ..BuildImage::default()
        };
        let find_source = |number: u32| plan.sources.get((number as usize).checked_sub(1)?);
        let lose = |error: Error| outside(fail_at(BASE)(error));
        let events = self.template.gateway.host.ask(calls::build_image(&request));
        let (mut events, mut current) = (events.await.map_err(lose)?, None);
        loop {
            match events.next_event().await.map_err(|e| lose(e.into()))? {
                BuildEvent::Step { number, .. } => {
                    if let Some(Source { name, text, .. }) = find_source(number)
                        && current.replace(name) != Some(name)
                    {
                        self.log(format!("[{name}] {text}"));
                    }
                }
                BuildEvent::Cached if current.is_some_and(|name| name != BASE) => {
                    self.log("CACHED".into());
                }
                BuildEvent::Output { text } => self.log_output(&text),
                BuildEvent::Warning { text } => self.log(format!("warning: {text}")),
                BuildEvent::Cached | BuildEvent::Progress(_) => {}
                BuildEvent::Done { result } => return Ok(*result),
                BuildEvent::Error {
                    error,
                    step: number,
                    exit_code,
                } => {
                    let source = number.and_then(find_source);
                    // Programs look for E2B's words.
                    let message = match (source.and_then(|s| s.command.as_ref()), exit_code) {
                        (Some((command, _)), Some(code)) => {
                            format!("failed to run command '{command}': exit status {code}")
                        }
                        (Some((command, user)), _) if error.kind == ErrorKind::NotFound => format!(
                            "failed to run command '{command}': command failed: unauthenticated: \
                             invalid username: '{user}' ({error})"
                        ),
                        _ => error.message,
                    };
                    let step = Some(source.map_or(BASE, |source| &source.name).to_owned());
                    let failure = Failure { message, step };
                    return Err(StepFailure { failure, number });
                }
            }
        }
    }

    /// Starts the template's servers in a new sandbox, and keeps a fork of it.
    async fn take_snapshot(&self, image: String, launch: &Launch) -> Result<()> {
        let gateway = &self.template.gateway;
        let sandbox = Sandbox::new(gateway, &generate_id())?;
        let record = launch.complete_record(Record {
            phase: Phase::Running,
            template: self.template.id.clone(),
            has_internet: true,
            started_ms: now_ms(),
            // If this gateway dies, the time-out removes the sandbox.
            end_ms: now_ms() + 3 * READY_TIME.as_millis() as u64,
            ..Record::default()
        });
        let fork = ForkRequest {
            name: name_snapshot(&self.id),
            stopped: true,
            annotation: serde_json::to_string(launch).expect("it has only text keys"),
            key: generate_id(),
            ..ForkRequest::default()
        };
        launch.create_sandbox(&sandbox, image, &record).await?;
        let taken = async {
            if let Some(command) = &launch.start_command {
                self.log(format!("[{FINALIZE}] running the start command: {command}"));
            }
            launch.start_servers(&sandbox).await?;
            let forked = sandbox.ask(calls::fork_sandbox(&sandbox.id, &fork)).await?;
            if let Some(why) = forked.processes_lost {
                remove_sandbox(gateway, &fork.name).await?;
                return Err(Error::invalid(format!("cannot keep the processes: {why}")));
            }
            self.log(format!("[{FINALIZE}] the template is ready"));
            Ok(())
        };
        let taken = taken.await;
        remove_sandbox(gateway, &sandbox.id).await.and(taken)
    }
}
