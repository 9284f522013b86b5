//! Makes the programs of a filtered sandbox trust the certificates of its proxy.

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use tidepool_basics::tasks;
use tidepool_egress::read_roots_as_pem;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_runtime::{InitClient, JobRequest};

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::sandbox::file_job::check_exit;
use crate::sandbox::{RunningSandbox, Sandbox};

/// The sandbox's authority, the roots of its first host, and those of its image.
const BUNDLE: &str = "/etc/tidepool/egress-roots.pem";
const VARIABLES: [&str; 12] = [
    "SSL_CERT_FILE",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "PIP_CERT",
    "NODE_EXTRA_CA_CERTS",
    "DENO_CERT",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CONDA_SSL_VERIFY",
    "HTTPLIB2_CA_CERTS",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
];
/// The mode 644, in the file tool's decimal.
const READABLE: &str = "420";
const MAX_TIME: Duration = Duration::from_secs(60);
const MAX_OUTPUT: usize = 4096;

pub fn list_variables() -> Vec<String> {
    VARIABLES.map(|name| format!("{name}={BUNDLE}")).into()
}

/// Returns the host's root certificates: for its own connections, and in PEM.
pub(super) async fn load_roots(host: &HostContext) -> Result<&(Arc<ClientConfig>, String)> {
    let (outbound, files) = (host.outbound.clone(), host.config.outbound_ca.clone());
    let read = move || {
        (
            Arc::new(outbound.build_tls_config()),
            read_roots_as_pem(&files),
        )
    };
    Ok(host
        .roots
        .get_or_try_init(|| tasks::spawn_blocking(read))
        .await?)
}

/// Installs the authority, unless the sandbox has none or has it already.
pub async fn install_authority(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &RunningSandbox,
) -> Result<()> {
    if !sandbox.settings.is_filtered() {
        return Ok(());
    }
    let Some(egress) = sandbox.present_record().egress else {
        return Ok(());
    };
    let certificate = &egress.authority.certificate;
    let path = format!(
        "/etc/tidepool/egress-{}.pem",
        &blake3::hash(certificate.as_bytes()).to_hex()[..8]
    );
    for member in running.list_members() {
        if !member.inside.has_file(&path).await {
            install_certificate(
                host,
                sandbox,
                &member.init,
                (path.as_str(), certificate.as_str()),
            )
            .await?;
        }
    }
    Ok(())
}

async fn install_certificate(
    host: &HostContext,
    sandbox: &Sandbox,
    init: &InitClient,
    (path, certificate): (&str, &str),
) -> Result<()> {
    let bundle = format!("{certificate}{}", load_roots(host).await?.1);
    for (path, text) in [(BUNDLE, bundle.as_str()), (path, certificate)] {
        let argv = [&FILE_TOOL[..], &["write", path, READABLE]].concat();
        run_as_root(init, &argv, text).await?;
    }
    // In an image without a shell, the variables have to do.
    let script = [
        "/bin/sh",
        "-c",
        include_str!("trust.sh"),
        "sh",
        path,
        BUNDLE,
    ];
    if let Err(e) = run_as_root(init, &script, "").await {
        let sandbox = &sandbox.record.name;
        tracing::warn!(%sandbox, error = %e, "cannot extend the image's root certificates");
    }
    Ok(())
}

async fn run_as_root(init: &InitClient, argv: &[&str], input: &str) -> Result<()> {
    let id = generate_key(FILE_JOB_PREFIX);
    let request = JobRequest {
        job: id.clone(),
        argv: argv.iter().copied().map(Vec::from).collect(),
        cwd: Some(b"/".to_vec()),
        user: Some("0".into()),
        stdin: !input.is_empty(),
        timeout_ms: Some(MAX_TIME.as_millis() as u64),
        ..JobRequest::default()
    };
    let run = async {
        let job = init.spawn(request).await?;
        if !input.is_empty() {
            job.control.stdin(input.as_bytes()).await?;
            job.control.close_stdin().await?;
        }
        let finished = job.wait(MAX_OUTPUT).await?;
        init.forget(&id).await?;
        check_exit(finished.status, &finished.stderr).map_err(|e| HostError::failed(e.message))
    };
    // Init enforces `MAX_TIME`, but is frozen while this host has no lease.
    tokio::time::timeout(MAX_TIME * 2, run)
        .await
        .map_err(HostError::caused_by)?
}
