//! Decides from the request alone which stages and images a build needs, and refuses the
//! instructions in them that cannot be built. It does no IO.

use std::collections::BTreeSet;

use tidepool_proto::api::BuildImage;

use crate::arguments::{ARCHITECTURE, declare_args, is_proxy_arg, list_predefined_args};
use crate::error::{DockerfileError, Result};
use crate::mount_flag::{MountKind, parse_mount, split_fields};
use crate::syntax::{Dockerfile, Instruction, Line, parse_text};
use crate::words::Expander;

/// The parts of a Dockerfile that its target needs.
pub struct Plan {
    pub file: Dockerfile,
    architecture: &'static str,
    /// `NAME=VALUE` for the `ARG`s before the first stage.
    pub globals: Vec<String>,
    pub target: usize,
    /// They count from 0.
    pub stages: BTreeSet<usize>,
    pub images: BTreeSet<String>,
    pub warnings: Vec<String>,
}

/// The meaning of a name in `FROM` or `--from`.
pub enum Source {
    Stage(usize),
    Image(String),
}

impl Plan {
    /// Plans a build on this machine.
    pub fn new(request: &BuildImage) -> Result<Self> {
        Self::for_architecture(request, ARCHITECTURE)
    }

    /// Lists the images that the build reads on any host. A client's own CPU says nothing of that.
    pub fn list_possible_images(request: &BuildImage) -> BTreeSet<String> {
        let plans = ["amd64", "arm64"].map(|name| Self::for_architecture(request, name));
        plans
            .into_iter()
            .flatten()
            .flat_map(|plan| plan.images)
            .collect()
    }

    fn for_architecture(request: &BuildImage, architecture: &'static str) -> Result<Self> {
        let file = parse_text(&request.dockerfile)?;
        let target = match request.target.as_deref() {
            None | Some("") => file.stages.len() - 1,
            Some(name) => file.find_stage(name, file.stages.len()).ok_or_else(|| {
                DockerfileError::invalid(format!("the Dockerfile has no stage called {name:?}"))
            })?,
        };
        let mut globals =
            list_predefined_args(request, file.stages[target].name.as_deref(), architecture);
        for line in &file.globals {
            if let Instruction::Arg(args) = &line.instruction {
                let expander = Expander {
                    escape: file.escape,
                    variables: &globals,
                };
                let declared = declare_args(request, args, &expander, &[]);
                globals.extend(declared.map_err(|e| e.at_line(line.number))?);
            }
        }
        let mut plan = Self {
            warnings: list_unused_args(request, &file),
            file,
            architecture,
            globals,
            target,
            stages: BTreeSet::new(),
            images: BTreeSet::new(),
        };
        let mut needed = vec![Source::Stage(target)];
        while let Some(source) = needed.pop() {
            match source {
                Source::Stage(index) if plan.stages.insert(index) => {
                    needed.extend(plan.check_stage(request, index)?);
                }
                Source::Image(name) if name != "scratch" => plan.images.extend([name]),
                _ => {}
            }
        }
        Ok(plan)
    }

    fn expander(&self) -> Expander<'_> {
        Expander {
            escape: self.file.escape,
            variables: &self.globals,
        }
    }

    /// Returns the name in the `FROM` of a stage, and its meaning.
    pub fn find_base(&self, index: usize) -> Result<(String, Source)> {
        let stage = &self.file.stages[index];
        if let Some(platform) = &stage.platform {
            check_platform(&self.expander().expand_word(platform)?, self.architecture)?;
        }
        let name = self.expander().expand_word(&stage.image)?;
        if name.is_empty() {
            let text = format!("the base {} is empty; set it with --build-arg", stage.image);
            return Err(DockerfileError::invalid(text));
        }
        let parent = self.file.find_stage(&name, index);
        Ok((
            name.clone(),
            parent.map_or(Source::Image(name), Source::Stage),
        ))
    }

    /// Finds a stage by its name or number, or else an image.
    pub fn find_source(&self, from: &str) -> Result<Source> {
        let count = self.file.stages.len();
        match from
            .parse()
            .ok()
            .or_else(|| self.file.find_stage(from, count))
        {
            Some(index) if index < count => Ok(Source::Stage(index)),
            Some(index) => Err(DockerfileError::invalid(format!(
                "there is no stage {index}"
            ))),
            None => Ok(Source::Image(from.into())),
        }
    }

    /// Returns the sources of a stage.
    fn check_stage(&mut self, request: &BuildImage, index: usize) -> Result<Vec<Source>> {
        let stage = &self.file.stages[index];
        let (_, base) = self.find_base(index).map_err(|e| e.at_line(stage.number))?;
        let mut sources = vec![base];
        for line in &stage.lines {
            let number = line.number;
            sources.extend(
                self.check_line(request, line)
                    .map_err(|e| e.at_line(number))?,
            );
            if line.has_lost_bytes {
                let text = format!("line {number} has U+FFFD for bytes that are not UTF-8");
                self.warnings.push(text);
            }
        }
        Ok(sources)
    }

    /// Words with variables are left to their step, since the base image may set those.
    fn check_line(&self, request: &BuildImage, line: &Line) -> Result<Vec<Source>> {
        let mut names = Vec::new();
        match &line.instruction {
            Instruction::Refused(feature) => return Err(DockerfileError::unsupported(feature)),
            Instruction::Copy(copy) => {
                for pattern in copy.patterns.iter().filter(|text| !text.contains('$')) {
                    check_url(request, pattern, copy.is_add)?;
                }
                names.extend(copy.from.clone());
            }
            Instruction::Run(run) => {
                for text in &run.mounts {
                    names.extend(split_fields(text).take("from")?);
                    if !text.contains('$')
                        && let Some(mount) = parse_mount(text, &self.expander())?
                        && let MountKind::Secret { id, .. } = &mount.kind
                    {
                        check_secret(request, id, mount.is_required)?;
                    }
                }
            }
            _ => {}
        }
        names.retain(|name| !name.contains('$'));
        names.iter().map(|name| self.find_source(name)).collect()
    }
}

/// Returns whether the request has a secret.
pub fn check_secret(request: &BuildImage, id: &str, is_required: bool) -> Result<bool> {
    let is_given = request.secrets.contains_key(id);
    if is_required && !is_given {
        let text = format!("the secret {id} is required; pass it with --secret id={id},src=FILE");
        return Err(DockerfileError::invalid(text));
    }
    Ok(is_given)
}

/// Returns whether a source of `COPY` or `ADD` is to be downloaded.
pub fn check_url(request: &BuildImage, source: &str, is_add: bool) -> Result<bool> {
    let is_http = source.starts_with("http://") || source.starts_with("https://");
    let path = source.split(['#', '?']).next().unwrap_or(source);
    let is_git = ["git@", "git://", "ssh://"]
        .iter()
        .any(|start| source.starts_with(start));
    if is_git || is_http && path.ends_with(".git") {
        let feature = "ADD of a Git repository; clone it in a RUN instead";
        return Err(DockerfileError::unsupported(feature));
    }
    if is_http && !is_add {
        return Err(DockerfileError::invalid("COPY takes no URL; use ADD"));
    }
    if is_http && !request.network {
        return Err(DockerfileError::invalid("ADD from a URL needs --network"));
    }
    Ok(is_http)
}

fn check_platform(platform: &str, architecture: &str) -> Result<()> {
    let usual = platform.to_lowercase().replace("aarch64", "arm64");
    let usual = usual.replace("x86_64", "amd64").replace("x86-64", "amd64");
    match usual.split('/').collect::<Vec<_>>()[..] {
        ["linux"] => Ok(()),
        [name] | ["linux", name, ..] if name == architecture => Ok(()),
        _ => Err(DockerfileError::unsupported(format!(
            "for {platform} on linux/{architecture}"
        ))),
    }
}

fn list_unused_args(request: &BuildImage, file: &Dockerfile) -> Vec<String> {
    let lines = file.stages.iter().flat_map(|stage| &stage.lines);
    let mut unused: BTreeSet<&String> = request.args.keys().filter(|n| !is_proxy_arg(n)).collect();
    for line in lines.chain(&file.globals) {
        if let Instruction::Arg(args) = &line.instruction {
            for (name, _) in args {
                unused.remove(name);
            }
        }
    }
    unused
        .iter()
        .map(|name| format!("no ARG uses the argument {name}"))
        .collect()
}
