//! Carries out a Dockerfile: replaces its variables, and builds the stages that its target needs.
//!
//! `tidepool_dockerfile` reads the text. This file and `sources` turn instructions into steps.

mod sources;

use std::collections::BTreeMap;

use tidepool_dockerfile::arguments::{declare_args, list_proxies};
use tidepool_dockerfile::mount_flag::{MountKind, parse_mount};
use tidepool_dockerfile::patterns::clean_path;
use tidepool_dockerfile::plan::{Plan, Source, check_secret};
use tidepool_dockerfile::syntax::{CopyText, Instruction, Line, Program, RunText, parse_trigger};
use tidepool_dockerfile::words::{Expander, set_variable};
use tidepool_proto::api::groups::HealthCheck;

use self::sources::gather_sources;
use crate::copy::{Placement, copy_files};
use crate::error::{BuildError, Result};
use crate::mode::Mode;
use crate::mounts::MountStep;
use crate::run::RunStep;
use crate::selection::select_followed;
use crate::stage::{Builder, Stage};
use crate::store::Layer;

/// A stage, with the parts that only a Dockerfile has.
#[derive(Clone)]
struct StageState {
    stage: Stage,
    /// `NAME=VALUE` for each `ARG` so far.
    args: Vec<String>,
    /// The stage has its own `CMD`. An inherited one ends with an `ENTRYPOINT`.
    has_cmd: bool,
}

struct Interpreter<'a, 'b> {
    builder: &'a mut Builder<'b>,
    plan: &'a Plan,
    /// `None` while a stage is being built.
    stages: BTreeMap<usize, Option<StageState>>,
}

pub(crate) fn build_dockerfile(builder: &mut Builder<'_>) -> Result<Stage> {
    let plan = &Plan::new(builder.request)?;
    for text in &plan.warnings {
        builder.events.warn(text)?;
    }
    let stages = BTreeMap::new();
    let mut interpreter = Interpreter {
        builder,
        plan,
        stages,
    };
    Ok(interpreter.build_stage(plan.target)?.stage)
}

impl Interpreter<'_, '_> {
    fn build_stage(&mut self, index: usize) -> Result<StageState> {
        if let Some(known) = self.stages.get(&index) {
            let circle = || BuildError::invalid("stages depend on each other in a circle");
            return known.clone().ok_or_else(circle);
        }
        self.stages.insert(index, None);
        let text = &self.plan.file.stages[index];
        let mut state = self
            .start_stage(index)
            .map_err(|e| e.at_line(text.number))?;
        for line in &text.lines {
            let applied = self.apply_line(&mut state, line);
            applied.map_err(|e| e.at_line(line.number))?;
        }
        self.stages.insert(index, Some(state.clone()));
        Ok(state)
    }

    fn start_stage(&mut self, index: usize) -> Result<StageState> {
        let number = self.plan.file.stages[index].number;
        let (name, base) = self.plan.find_base(index)?;
        let parent = match base {
            Source::Stage(other) => Some(self.build_stage(other)?),
            Source::Image(_) => None,
        };
        self.builder.begin_step(number, &format!("FROM {name}"))?;
        let (stage, args) = match parent {
            Some(parent) => (parent.stage, parent.args),
            None => (self.builder.start_image(&name)?, Vec::new()),
        };
        let mut state = StageState {
            stage,
            args,
            has_cmd: false,
        };
        for trigger in std::mem::take(&mut state.stage.config.on_build) {
            self.apply_line(&mut state, &parse_trigger(&trigger, number)?)?;
        }
        Ok(state)
    }

    fn apply_line(&mut self, state: &mut StageState, line: &Line) -> Result<()> {
        let expander = Expander {
            escape: self.plan.file.escape,
            variables: &[&state.stage.config.env[..], &state.args].concat(),
        };
        // Those two begin after the steps of the stages that they read.
        if !matches!(line.instruction, Instruction::Run(_) | Instruction::Copy(_)) {
            self.builder.begin_step(line.number, &line.text)?;
        }
        let expand = |word: &str| expander.expand_word(word);
        let stage = &mut state.stage;
        match &line.instruction {
            Instruction::Arg(args) => {
                let (request, globals) = (self.builder.request, &self.plan.globals);
                state
                    .args
                    .extend(declare_args(request, args, &expander, globals)?);
            }
            Instruction::Env(pairs) => {
                for (name, value) in pairs {
                    let name = expand(name)?;
                    set_variable(&mut stage.config.env, &name, &expand(value)?)?;
                    // As in BuildKit, the later of an ARG and an ENV with one name counts.
                    let start = format!("{name}=");
                    state.args.retain(|arg| !arg.starts_with(&start));
                }
            }
            Instruction::Label(pairs) => {
                for (name, value) in pairs {
                    stage.config.labels.insert(expand(name)?, expand(value)?);
                }
            }
            Instruction::Run(run) => self.run_command(state, line, run, &expander)?,
            Instruction::Copy(copy) => self.copy_files(stage, line, copy, &expander)?,
            Instruction::Workdir(path) => self.builder.enter_directory(stage, &expand(path)?)?,
            Instruction::User(user) => stage.config.user = expand(user)?,
            Instruction::StopSignal(signal) => stage.config.stop_signal = expand(signal)?,
            Instruction::Volume(paths) => {
                for path in paths {
                    stage.config.volumes.push(expand(path)?);
                }
                stage.config.volumes.sort();
                stage.config.volumes.dedup();
            }
            Instruction::Shell(shell) => stage.config.shell = shell.clone(),
            Instruction::Cmd(program) => {
                stage.config.cmd = list_argv(program, stage);
                state.has_cmd = true;
            }
            Instruction::Entrypoint(program) => {
                stage.config.entrypoint = list_argv(program, stage);
                if !state.has_cmd {
                    stage.config.cmd.clear();
                }
            }
            Instruction::OnBuild(trigger) => stage.config.on_build.push(trigger.clone()),
            Instruction::HealthCheck(schedule, program) => {
                let argv = program.as_ref().map(|program| list_argv(program, stage));
                stage.config.health_check = argv.map(|argv| HealthCheck {
                    argv,
                    ..schedule.clone()
                });
            }
            Instruction::Refused(feature) => return Err(BuildError::unsupported(feature)),
            Instruction::WithoutEffect => {}
        }
        Ok(())
    }

    fn load_source(&mut self, from: &str) -> Result<Layer> {
        Ok(match self.plan.find_source(from)? {
            Source::Stage(index) => self.build_stage(index)?.stage.layer,
            Source::Image(name) => self.builder.start_image(&name)?.layer,
        })
    }

    fn run_command(
        &mut self,
        state: &mut StageState,
        line: &Line,
        run: &RunText,
        expander: &Expander<'_>,
    ) -> Result<()> {
        let mut step = RunStep {
            argv: list_argv(&run.program, &state.stage),
            args: state.args.clone(),
            proxies: list_proxies(self.builder.request),
            is_offline: run.is_offline,
            ..RunStep::default()
        };
        for text in &run.mounts {
            self.add_mount(&mut step, &state.stage, text, expander)?;
        }
        if let Program::File { path, content } = &run.program {
            step.mounts.push(MountStep {
                kind: MountKind::Script(content.clone()),
                target: Some(path.clone()),
                is_writable: false,
                mode: 0o755,
                owner: (0, 0),
                files: None,
            });
        }
        self.builder.begin_step(line.number, &line.text)?;
        step.apply(self.builder, &mut state.stage)
    }

    fn add_mount(
        &mut self,
        step: &mut RunStep,
        stage: &Stage,
        text: &str,
        expander: &Expander<'_>,
    ) -> Result<()> {
        let events = self.builder.events;
        let Some(mount) = parse_mount(text, expander)? else {
            return events.warn("RUN --mount=type=ssh gets no agent; pass a key as a secret");
        };
        if let MountKind::Secret { id, variable } = &mount.kind
            && !check_secret(self.builder.request, id, mount.is_required)?
        {
            step.args
                .extend(variable.as_ref().map(|name| format!("{name}=")));
            return events.warn(format!("the optional secret {id} is not given"));
        }
        let layer = match (&mount.kind, &mount.from) {
            (MountKind::Bind | MountKind::Cache { .. }, Some(from)) => {
                Some(self.load_source(from)?)
            }
            (MountKind::Bind, None) => Some(self.builder.load_own_context()?),
            _ => None,
        };
        let mut files = None;
        if let Some(layer) = layer {
            let file = self
                .builder
                .read_layer(&layer, |tree| select_followed(tree, &mount.source))?;
            files = Some((layer, file));
        }
        let mut target = mount.target;
        if let Some(target) = &mut target {
            *target = clean_path(&self.builder.locate_path(stage, target)?);
        }
        step.mounts.push(MountStep {
            kind: mount.kind,
            target,
            is_writable: mount.is_writable,
            mode: mount.mode,
            owner: mount.owner,
            files,
        });
        Ok(())
    }

    fn copy_files(
        &mut self,
        stage: &mut Stage,
        line: &Line,
        copy: &CopyText,
        expander: &Expander<'_>,
    ) -> Result<()> {
        let from = expander.expand_option(copy.from.as_deref())?;
        let from = from.map(|name| self.load_source(&name)).transpose()?;
        self.builder.begin_step(line.number, &line.text)?;
        let owner = expander.expand_option(copy.owner.as_deref())?;
        let owner = owner.map(|owner| self.builder.find_account(stage, &owner));
        let mode = expander.expand_option(copy.mode.as_deref())?;
        let target = expander.expand_word(&copy.target)?;
        let placement = Placement {
            target: self.builder.locate_path(stage, &target)?,
            owner: owner.transpose()?.map(|owner| (owner.uid, owner.gid)),
            mode: mode.as_deref().map(Mode::parse).transpose()?,
            keeps_dirs: false,
        };
        let sources = gather_sources(self.builder, copy, from.as_ref(), expander)?;
        copy_files(self.builder, stage, sources, &placement)
    }
}

fn list_argv(program: &Program, stage: &Stage) -> Vec<String> {
    let script = match program {
        Program::Argv(argv) => return argv.clone(),
        Program::Script(script) | Program::File { path: script, .. } => script,
    };
    match &stage.config.shell[..] {
        [] => vec!["/bin/sh".into(), "-c".into(), script.clone()],
        shell => shell.iter().chain([script]).cloned().collect(),
    }
}
