//! Checks an exec request, and translates it for the sandbox's init.

use tidepool_proto::SandboxId;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::turn::RequestDigest;
use tidepool_runtime::{ErrorKind as InitErrorKind, InitClient, Job, JobRequest, SandboxError};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::{check_key, checked_key};

/// Arguments and environment of an exec at the most, in bytes. The kernel takes no more.
const MAX_ARGUMENTS: usize = 2 << 20;

/// Validates an exec request, and generates a key if it has none.
pub(crate) fn check_request(mut request: ExecRequest) -> Result<ExecRequest> {
    if request.follow {
        if request.key.is_empty() || request != ExecRequest::to_follow(&request.key) {
            let text = "a request that follows a command has that command's key, and nothing else";
            return Err(HostError::invalid(text));
        }
        return check_key(&request.key).map(|()| request);
    }
    if request.argv.is_empty() || request.argv[0].is_empty() {
        return Err(HostError::invalid("there is no command to run"));
    }
    request.key = checked_key(request.key, "exec")?;
    let strings = || request.argv.iter().chain(&request.env);
    let bytes: usize = strings().map(|s| s.len() + 1).sum();
    if bytes > MAX_ARGUMENTS {
        return Err(HostError::invalid(format!(
            "arguments and environment are over {MAX_ARGUMENTS} bytes"
        )));
    }
    if strings().any(|s| s.contains('\0')) {
        return Err(HostError::invalid(
            "arguments and environment may not hold NUL",
        ));
    }
    if let Some(bad) = request
        .env
        .iter()
        .find(|e| e.find('=').is_none_or(|at| at == 0))
    {
        return Err(HostError::invalid(format!("{bad:?} is not KEY=VALUE")));
    }
    Ok(request)
}

/// Hashes a request to a sandbox, to tell its retry from another command with the same key.
pub(super) fn digest_request(host: &Host, id: SandboxId, request: &ExecRequest) -> RequestDigest {
    let service = request.service.as_deref().unwrap_or_default();
    let place = [&id.0[..], service.as_bytes()].concat();
    let key = (host.store.key).derive("tidepool v1 exec request", &place);
    RequestDigest(job_request(request).digest(&key))
}

/// Builds the job that runs the command. Its id is the idempotency key.
pub(super) fn job_request(r: &ExecRequest) -> JobRequest {
    let bytes = |list: &[String]| list.iter().map(|s| s.clone().into_bytes()).collect();
    JobRequest {
        job: r.key.clone(),
        argv: bytes(&r.argv),
        env: bytes(&r.env),
        cwd: r.cwd.clone().map(String::into_bytes),
        user: r.user.clone(),
        tty: r.tty.map(|t| (t.cols, t.rows)),
        stdin: r.stdin,
        timeout_ms: r.timeout_ms,
    }
}

/// Starts a job with the `variables` of later secrets, or attaches to it. The list only grows, so a
/// job that runs already has some start of it.
pub(super) async fn spawn_job(
    init: &InitClient,
    request: JobRequest,
    mut variables: &[Vec<u8>],
) -> Result<Job, SandboxError> {
    loop {
        let mut tried = request.clone();
        tried.env = [variables, &request.env].concat();
        match (init.spawn(tried).await, variables) {
            (
                Err(SandboxError::Refused {
                    kind: InitErrorKind::Conflict,
                    ..
                }),
                [older @ .., _],
            ) => {
                variables = older;
            }
            (spawned, _) => return spawned,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidepool_proto::ErrorKind;
    use tidepool_proto::turn::MAX_KEY;

    use super::*;

    fn request(argv: &[&str]) -> ExecRequest {
        ExecRequest {
            argv: argv.iter().map(|s| (*s).to_owned()).collect(),
            ..ExecRequest::default()
        }
    }

    #[test]
    fn requests_are_checked() {
        let good = check_request(request(&["ls"])).unwrap();
        assert!(good.key.starts_with("exec-"));
        assert!(check_request(request(&[])).is_err());
        assert!(check_request(request(&["a\0b"])).is_err());
        assert!(check_request(ExecRequest::to_follow("k")).is_ok());
        assert!(check_request(ExecRequest::to_follow("")).is_err());
        let both = ExecRequest {
            argv: vec!["ls".into()],
            ..ExecRequest::to_follow("k")
        };
        assert!(check_request(both).is_err());
        for env in ["", "X", "=x"] {
            let r = ExecRequest {
                env: vec![env.into()],
                ..request(&["ls"])
            };
            assert!(check_request(r).is_err(), "{env:?}");
        }
        let long = ExecRequest {
            key: "k".repeat(MAX_KEY + 1),
            ..request(&["ls"])
        };
        assert_eq!(check_request(long).unwrap_err().kind, ErrorKind::Invalid);
        assert!(check_request(request(&["x", &"a".repeat(MAX_ARGUMENTS)])).is_err());
    }
}
