//! Carries out a Dockerfile: replaces its variables, and builds the stages that its target needs.

mod lines;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::api::BuildEvent;

use self::lines::HereDocument;
use self::syntax::{CopyText, Dockerfile, Instruction, Line, Program, parse_text, refuse_url};
use crate::copy::{Placement, Selected, select_matches, select_path};
use crate::error::{BuildError, Result};
use crate::stage::{Builder, CopyStep, RunStep, Stage};
use crate::store::Layer;
use crate::words::{Expander, find_variable, set_variable};

/// Arguments that reach commands without an `ARG`, also in lower case.
const PROXY_ARGS: [&str; 5] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "FTP_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};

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
    file: &'a Dockerfile,
    /// The `ARG`s before the first stage.
    globals: Vec<String>,
    /// `None` while a stage is being built.
    stages: BTreeMap<usize, Option<StageState>>,
}

pub(crate) fn build_dockerfile(builder: &mut Builder<'_>) -> Result<Stage> {
    let request = builder.request;
    let file = parse_text(&request.dockerfile)?;
    let target = match &request.target {
        Some(name) => file.find_stage(name).ok_or_else(|| {
            BuildError::invalid(format!("the Dockerfile has no stage called {name:?}"))
        })?,
        None => file.stages.len() - 1,
    };
    let declared = list_declared_args(&file);
    for name in request.args.keys() {
        if !declared.contains(name.as_str()) && !is_proxy_arg(name) {
            let text = format!("no ARG uses the argument {name}");
            builder.runner.tell(BuildEvent::Warning { text })?;
        }
    }
    let mut interpreter = Interpreter {
        builder,
        file: &file,
        globals: list_platform_args(),
        stages: BTreeMap::new(),
    };
    for line in &file.globals {
        if let Instruction::Arg(args) = &line.instruction {
            let mut globals = interpreter.globals.clone();
            let declared = interpreter.declare_args(args, &mut globals, &[]);
            declared.map_err(|e| e.at_line(line.number))?;
            interpreter.globals = globals;
        }
    }
    Ok(interpreter.build_stage(target)?.stage)
}

fn list_declared_args(file: &Dockerfile) -> BTreeSet<&str> {
    let lines = file.stages.iter().flat_map(|stage| &stage.lines);
    let args = lines
        .chain(&file.globals)
        .flat_map(|line| match &line.instruction {
            Instruction::Arg(args) => args.as_slice(),
            _ => &[],
        });
    args.map(|(name, _)| name.as_str()).collect()
}

fn list_platform_args() -> Vec<String> {
    let describe = |side| {
        [
            format!("{side}PLATFORM=linux/{ARCHITECTURE}"),
            format!("{side}OS=linux"),
            format!("{side}ARCH={ARCHITECTURE}"),
            format!("{side}VARIANT="),
        ]
    };
    ["BUILD", "TARGET"].into_iter().flat_map(describe).collect()
}

fn is_proxy_arg(name: &str) -> bool {
    PROXY_ARGS.contains(&name.to_ascii_uppercase().as_str())
}

impl Interpreter<'_, '_> {
    fn expand_word(&self, variables: &[String], word: &str) -> Result<String> {
        let escape = self.file.escape;
        Expander { escape, variables }.expand_word(word)
    }

    /// Gives each argument the value of the request, or else its default, or else the global one.
    fn declare_args(
        &self,
        declared: &[(String, Option<String>)],
        args: &mut Vec<String>,
        env: &[String],
    ) -> Result<()> {
        for (name, default) in declared {
            let value = match (self.builder.request.args.get(name), default) {
                (Some(given), _) => Some(given.clone()),
                (None, Some(word)) => Some(self.expand_word(&[env, &args[..]].concat(), word)?),
                (None, None) => find_variable(&self.globals, name).map(String::from),
            };
            if let Some(value) = value {
                set_variable(args, name, &value)?;
            }
        }
        Ok(())
    }

    fn build_stage(&mut self, index: usize) -> Result<StageState> {
        if let Some(known) = self.stages.get(&index) {
            let circle = || BuildError::invalid("stages depend on each other in a circle");
            return known.clone().ok_or_else(circle);
        }
        self.stages.insert(index, None);
        let text = &self.file.stages[index];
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
        let text = &self.file.stages[index];
        if let Some(platform) = &text.platform {
            let platform = self.expand_word(&self.globals, platform)?;
            let usual = platform.replace("x86_64", "amd64");
            let usual = usual.replace("aarch64", "arm64");
            if !usual.starts_with(&format!("linux/{ARCHITECTURE}")) {
                let feature = format!("for {platform} on linux/{ARCHITECTURE}");
                return Err(BuildError::unsupported(feature));
            }
        }
        let image = self.expand_word(&self.globals, &text.image)?;
        let parent = self.file.find_stage(&image).filter(|other| *other < index);
        let parent = parent.map(|other| self.build_stage(other)).transpose()?;
        self.builder
            .begin_step(text.number, &format!("FROM {image}"))?;
        let (stage, args) = match parent {
            Some(parent) => (parent.stage, parent.args),
            None => (self.builder.start_image(&image)?, Vec::new()),
        };
        if !stage.config.on_build.is_empty() {
            let feature = format!("on {image}, which has ONBUILD instructions");
            return Err(BuildError::unsupported(feature));
        }
        Ok(StageState {
            stage,
            args,
            has_cmd: false,
        })
    }

    fn apply_line(&mut self, state: &mut StageState, line: &Line) -> Result<()> {
        let variables = [&state.stage.config.env[..], &state.args].concat();
        // The steps of another stage come before this one.
        let other = match &line.instruction {
            Instruction::Copy(CopyText {
                from: Some(from), ..
            }) => Some(self.load_source(&self.expand_word(&variables, from)?)?),
            _ => None,
        };
        self.builder.begin_step(line.number, &line.text)?;
        let escape = self.file.escape;
        let expander = Expander {
            escape,
            variables: &variables,
        };
        let expand = |word: &str| expander.expand_word(word);
        let stage = &mut state.stage;
        match &line.instruction {
            Instruction::Arg(args) => {
                self.declare_args(args, &mut state.args, &stage.config.env)?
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
            Instruction::Run {
                program,
                is_offline,
            } => {
                let proxies = self
                    .builder
                    .request
                    .args
                    .iter()
                    .filter(|a| is_proxy_arg(a.0));
                let step = RunStep {
                    argv: list_argv(program, stage),
                    user: None,
                    args: state.args.clone(),
                    proxies: proxies.map(|(name, url)| format!("{name}={url}")).collect(),
                    is_offline: *is_offline,
                };
                self.builder.run_command(stage, step)?;
            }
            Instruction::Copy(copy) => self.copy_files(stage, copy, other, &expander)?,
            Instruction::Workdir(path) => self.builder.enter_directory(stage, &expand(path)?)?,
            Instruction::User(user) => stage.config.user = expand(user)?,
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
            Instruction::Volume(paths) => {
                for path in paths {
                    self.builder.make_directory(stage, &expand(path)?)?;
                }
            }
            Instruction::WithoutEffect => {}
        }
        Ok(())
    }

    /// Finds the files of `COPY --from`: a stage by its name or number, or else an image.
    fn load_source(&mut self, from: &str) -> Result<Layer> {
        let stage = match from.parse().ok().or_else(|| self.file.find_stage(from)) {
            Some(index) if index < self.file.stages.len() => self.build_stage(index)?.stage,
            Some(index) => return Err(BuildError::invalid(format!("there is no stage {index}"))),
            None => self.builder.start_image(from)?,
        };
        Ok(stage.layer)
    }

    fn copy_files(
        &mut self,
        stage: &mut Stage,
        copy: &CopyText,
        other: Option<Layer>,
        expander: &Expander<'_>,
    ) -> Result<()> {
        let mut files = Vec::new();
        if !copy.patterns.is_empty() {
            let layer = match (other, &self.builder.request.context) {
                (Some(layer), _) => layer,
                (None, Some(key)) => self.builder.load_context(key)?,
                (None, None) => return Err(BuildError::invalid("the build has no context")),
            };
            self.builder.read_layer(&layer, |tree| {
                for pattern in &copy.patterns {
                    let pattern = expander.expand_word(pattern)?;
                    refuse_url(&pattern)?;
                    let matches = select_matches(tree, &pattern)?.into_iter();
                    files.extend(matches.map(|file| (layer.clone(), file)));
                }
                Ok(())
            })?;
        }
        for document in &copy.documents {
            files.push(self.import_document(document, expander)?);
        }
        let expand = |word: &Option<String>| word.as_ref().map(|w| expander.expand_word(w));
        let owner = expand(&copy.owner).transpose()?;
        let owner = owner.map(|owner| self.builder.find_account(stage, &owner));
        let placement = Placement {
            target: self
                .builder
                .locate_path(stage, &expander.expand_word(&copy.target)?)?,
            owner: owner.transpose()?.map(|owner| (owner.uid, owner.gid)),
            mode: expand(&copy.mode).map(|m| parse_mode(&m?)).transpose()?,
            keeps_dirs: false,
        };
        let step = CopyStep {
            files,
            placement,
            unpacks: copy.is_add,
        };
        self.builder.copy_files(stage, step)
    }

    /// Stores a here-document as the only file of a context.
    fn import_document(
        &self,
        document: &HereDocument,
        expander: &Expander<'_>,
    ) -> Result<(Layer, Selected)> {
        let mut content = document.content.clone();
        if document.expands {
            content = expander.expand_text(&content)?;
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(
            std::time::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs(),
        );
        let mut archive = tar::Builder::new(self.builder.store.create_scratch_file()?);
        archive.append_data(&mut header, "document", content.as_bytes())?;
        let (archive, store) = (archive.into_inner()?, self.builder.store);
        let key = format!("document {}", blake3::hash(content.as_bytes()));
        let layer = store.import_context(&key, archive.path())?;
        let mut file = self
            .builder
            .read_layer(&layer, |tree| select_path(tree, "document"))?;
        file.name = document.name.clone().into_bytes();
        Ok((layer, file))
    }
}

fn list_argv(program: &Program, stage: &Stage) -> Vec<String> {
    match (program, &stage.config.shell[..]) {
        (Program::Argv(argv), _) => argv.clone(),
        (Program::Script(script), []) => vec!["/bin/sh".into(), "-c".into(), script.clone()],
        (Program::Script(script), shell) => shell.iter().chain([script]).cloned().collect(),
    }
}

fn parse_mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text, 8).ok();
    mode.filter(|mode| *mode <= 0o7777)
        .ok_or_else(|| BuildError::unsupported(format!("--chmod={text}; use an octal mode")))
}
