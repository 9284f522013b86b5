//! Checks and prepares what an image expects, for new sandboxes and for services of groups.

use tidepool_proto::api::ImageInfo;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_runtime::{Finished, InitClient, JobRequest, SandboxError};

use crate::backend::instance::Member;
use crate::error::{HostError, Result};
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::sandbox::file_job::check_exit;

/// The most bytes that are kept of each output stream of a helper.
const MAX_OUTPUT: usize = 4096;

/// Refuses a user of the image as whom no command could start.
pub(super) fn check_user(image: &ImageInfo) -> Result<()> {
    let mut ids = image.user.split(':').flat_map(str::parse::<u64>);
    if ids.any(|id| id > u64::from(u16::MAX)) {
        return Err(HostError::invalid(format!(
            "the image {} has the user {:.40}, but sandboxes have ids to {}; set --user",
            image.name,
            image.user,
            u16::MAX
        )));
    }
    Ok(())
}

/// Like a file job, a helper has no turn, and the next daemon discards it.
pub(super) async fn run_helper(
    init: &InitClient,
    mut request: JobRequest,
) -> Result<Finished, SandboxError> {
    let id = generate_key(FILE_JOB_PREFIX);
    request.job.clone_from(&id);
    let finished = init.spawn(request).await?.wait(MAX_OUTPUT).await?;
    init.forget(&id).await.map(|()| finished)
}

/// Returns a warning for each difference from Docker that a command is going to meet.
pub(super) async fn list_differences(init: &InitClient, command: &[String]) -> Result<Vec<String>> {
    let tool = [FILE_TOOL[0], "differences"].into_iter();
    let request = JobRequest {
        argv: (tool
            .chain(command.iter().map(String::as_str))
            .map(Vec::from))
        .collect(),
        user: Some("0".into()),
        ..JobRequest::default()
    };
    let output = match run_helper(init, request).await {
        // The start of the command reports a missing working directory.
        Err(SandboxError::Refused { .. }) => Vec::new(),
        finished => finished?.stdout,
    };
    Ok((String::from_utf8_lossy(&output).lines().map(String::from)).collect())
}

/// Makes the directories that the image of each member names as `VOLUME`s, as Docker does.
pub(super) async fn make_volume_dirs(members: &[Member], declared: &[Vec<String>]) -> Result<()> {
    for (member, dirs) in members.iter().zip(declared) {
        make_missing_dirs(member, dirs).await?;
    }
    Ok(())
}

pub(super) async fn make_missing_dirs(member: &Member, dirs: &[impl AsRef<str>]) -> Result<()> {
    for dir in dirs {
        let dir = dir.as_ref();
        if !dir.is_empty() && !member.inside.has_file(dir).await {
            make_workdir(&member.init, dir).await?;
        }
    }
    Ok(())
}

/// Makes the working directory if the image lacks it, as container engines do.
pub(super) async fn make_workdir(init: &InitClient, dir: &str) -> Result<()> {
    let argv = FILE_TOOL.into_iter().chain(["mkdir", dir]);
    let request = JobRequest {
        argv: argv.map(Vec::from).collect(),
        cwd: Some(b"/".to_vec()),
        user: Some("0".into()),
        ..JobRequest::default()
    };
    let finished = run_helper(init, request).await?;
    // Commands that name another directory still work.
    if let Err(e) = check_exit(finished.status, &finished.stderr)
        && e.errno != Some(libc::EEXIST)
    {
        tracing::warn!(dir, error = e.message, "cannot make the working directory");
    }
    Ok(())
}
