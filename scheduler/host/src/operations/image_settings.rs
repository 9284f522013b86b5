//! The user and the working directory of an image, for new sandboxes and for services of groups.

use tidepool_proto::api::ImageInfo;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_runtime::{InitClient, JobRequest};

use crate::error::{HostError, Result};
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::sandbox::file_job::check_exit;

/// The most bytes that are kept of the file tool's output.
const MAX_REASON: usize = 1024;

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

/// Makes the working directory if the image lacks it, as container engines do.
pub(super) async fn make_workdir(init: &InitClient, dir: &str) -> Result<()> {
    let id = generate_key(FILE_JOB_PREFIX);
    let argv = FILE_TOOL.into_iter().chain(["mkdir", dir]);
    let request = JobRequest {
        job: id.clone(),
        argv: argv.map(Vec::from).collect(),
        cwd: Some(b"/".to_vec()),
        user: Some("0".into()),
        ..JobRequest::default()
    };
    let finished = init.spawn(request).await?.wait(MAX_REASON).await?;
    init.forget(&id).await?;
    // Commands that name another directory still work.
    if let Err(e) = check_exit(finished.status, &finished.stderr)
        && e.errno != Some(libc::EEXIST)
    {
        tracing::warn!(dir, error = e.message, "cannot make the working directory");
    }
    Ok(())
}
