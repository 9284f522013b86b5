//! One build, from its request to its recorded image.

use tidepool_dockerfile::words::{Expander, set_variable};
use tidepool_proto::api::{BuildBase, BuildEvent, BuildImage, BuildStep, ImageInfo};
use tidepool_proto::tree::Kind;
use tokio::sync::mpsc;

use crate::copy::{CopySource, Placement, copy_files};
use crate::dockerfile::build_dockerfile;
use crate::error::{BuildError, Result};
use crate::executor::Executor;
use crate::mode::Mode;
use crate::run::RunStep;
use crate::selection::select_path;
use crate::stage::{Builder, Events, Stage};
use crate::store::BuildStore;

/// Builds an image, and sends all events but the last. Ends early if their receiver is dropped.
///
/// It blocks.
pub fn build_image(
    request: &BuildImage,
    store: &dyn BuildStore,
    executor: &mut dyn Executor,
    events: &mpsc::Sender<BuildEvent>,
) -> Result<ImageInfo> {
    let mut builder = Builder {
        store,
        request,
        executor,
        events: Events(events),
        saved_caches: Default::default(),
        step: 0,
    };
    let built = match (&request.base, request.dockerfile.is_empty()) {
        (Some(base), true) => build_steps(&mut builder, base),
        (None, false) if request.steps.is_empty() && request.credentials.is_none() => {
            build_dockerfile(&mut builder)
        }
        (None, true) => Err(BuildError::invalid("the Dockerfile is empty")),
        _ => Err(BuildError::invalid(
            "a build has either a Dockerfile, or a base with its steps and credentials",
        )),
    };
    let published = built.and_then(|stage| publish_stage(&builder, stage));
    if let Some(Err(error)) = request.context.as_ref().map(|c| store.remove_context(c)) {
        tracing::warn!(%error, "cannot remove a build's context");
    }
    published
}

fn publish_stage(builder: &Builder<'_>, mut stage: Stage) -> Result<ImageInfo> {
    if stage.config.cwd == "~" {
        stage.config.cwd.clear();
    }
    let (mut files, mut bytes) = (0, 0);
    let mut link_groups = std::collections::HashSet::new();
    builder.read_layer(&stage.layer, |tree| {
        tree.root.walk(tree.source, &mut |_, _, node| {
            if let Kind::File {
                content,
                link_group,
            } = &node.kind
                && link_group.is_none_or(|group| link_groups.insert(group))
            {
                files += 1;
                bytes += content.len();
            }
        })
    })?;
    let describe = |info: ImageInfo| ImageInfo {
        files,
        bytes,
        ..info.with_config(stage.config.clone())
    };
    let name = &builder.request.name;
    builder.store.publish_image(name, &stage.layer, &describe)
}

fn build_steps(builder: &mut Builder<'_>, base: &BuildBase) -> Result<Stage> {
    let mut stage = match base {
        BuildBase::Image { name } => builder.start_image(name)?,
        BuildBase::ImageOfSandbox { name } => builder.start_image_of_sandbox(name)?,
    };
    let request = builder.request;
    for (number, step) in (1..).zip(&request.steps) {
        apply_step(builder, &mut stage, number, step).map_err(|e| BuildError {
            step: Some(number),
            ..e
        })?;
    }
    Ok(stage)
}

fn apply_step(
    builder: &mut Builder<'_>,
    stage: &mut Stage,
    number: u32,
    step: &BuildStep,
) -> Result<()> {
    builder.begin_step(number, &describe_step(step))?;
    match step {
        BuildStep::Run { argv, user } => {
            let step = RunStep {
                argv: argv.clone(),
                user: user.clone(),
                is_login: true,
                ..RunStep::default()
            };
            step.apply(builder, stage)?;
        }
        BuildStep::Copy {
            context,
            path,
            to,
            owner,
            mode,
        } => {
            let context = builder.load_context(context)?;
            let file = builder.read_layer(&context, |tree| select_path(tree, path))?;
            let owner =
                builder.find_account(stage, owner.as_ref().unwrap_or(&stage.config.user))?;
            let placement = Placement {
                target: builder.locate_path(stage, &expand_home(builder, stage, to)?)?,
                owner: Some((owner.uid, owner.gid)),
                mode: mode.map(|mode| Mode::Octal(mode & 0o7777)),
                keeps_dirs: true,
            };
            let source = CopySource {
                layer: context,
                file,
                unpacks: false,
            };
            copy_files(builder, stage, vec![source], &placement)?;
        }
        BuildStep::Env { name, value } => {
            let expander = Expander {
                escape: '\\',
                variables: &stage.config.env,
            };
            let value = expander.expand_text(value)?;
            set_variable(&mut stage.config.env, name, &value)?;
        }
        BuildStep::User { name } => stage.config.user = name.clone(),
        // The home of whichever user runs a later step.
        BuildStep::Workdir { path } if path == "~" => stage.config.cwd = path.clone(),
        BuildStep::Workdir { path } => {
            let path = expand_home(builder, stage, path)?;
            builder.enter_directory(stage, &path)?;
        }
    }
    Ok(())
}

fn expand_home(builder: &Builder<'_>, stage: &Stage, path: &str) -> Result<String> {
    match path.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            Ok(builder.find_account(stage, &stage.config.user)?.home + rest)
        }
        _ => Ok(path.to_owned()),
    }
}

fn describe_step(step: &BuildStep) -> String {
    match step {
        BuildStep::Run { argv, .. } => format!("RUN {}", argv.join(" ")),
        BuildStep::Copy { path, to, .. } => format!("COPY {path} {to}"),
        BuildStep::Env { name, .. } => format!("ENV {name}"),
        BuildStep::User { name } => format!("USER {name}"),
        BuildStep::Workdir { path } => format!("WORKDIR {path}"),
    }
}
