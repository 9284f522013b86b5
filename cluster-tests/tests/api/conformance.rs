//! schemathesis sends random requests, valid and invalid, to a daemon. None may cause a server
//! error or a response outside the document. `hooks.py` prepares and confines them.

use std::path::PathBuf;
use std::process::Command;

use tidepool_cluster_tests::run_command;

use super::{ADDR, issue, repository, with_listening_host};

const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_schema_conformance,lines_conform,OperationsAreReached";

fn run_schemathesis(options: &str) {
    let here = repository().join("cluster-tests/tests/api");
    let venv = run_command(
        repository().join("ops/venv"),
        &[here.join("requirements.txt")],
    );
    with_listening_host(|host, scratch| {
        let certificate = issue(host, "operator", scratch);
        std::fs::create_dir(scratch.join("tree")).unwrap();
        std::fs::write(scratch.join("tree/file"), "text").unwrap();
        let url = format!("https://{ADDR}");
        let status = Command::new(PathBuf::from(venv.trim()).join("bin/schemathesis"))
            .args(["run", &format!("{url}/v1/openapi.json"), "--checks", CHECKS])
            .args([
                "--tls-verify=false",
                "--request-timeout=180",
                "--warnings=off",
            ])
            .args(["--generation-database=none", "--suppress-health-check=all"])
            .args(["--no-color", "--no-shrink", "--continue-on-failure"])
            .arg("--request-cert")
            .arg(certificate.join("client.pem"))
            .arg("--request-cert-key")
            .arg(certificate.join("client.key"))
            .args(options.split(' '))
            .current_dir(scratch)
            .env("SCHEMATHESIS_HOOKS", here.join("hooks.py"))
            .env("PYTHONPYCACHEPREFIX", format!("{}/bytecode", venv.trim()))
            .env_remove("PYTHONDONTWRITEBYTECODE")
            .env("TIDEPOOL_TEST_SCRATCH", scratch)
            .env("TIDEPOOL_TEST_URL", url)
            .env("no_proxy", "*")
            // Each connection would load all public roots, although it verifies nothing.
            .env("SSL_CERT_FILE", certificate.join("ca.pem"))
            .status();
        assert!(status.expect("schemathesis runs").success());
    });
}

#[test]
fn few_random_requests_get_responses_within_the_document() {
    run_schemathesis("--phases=fuzzing --max-examples=4 --seed=1");
}

#[test]
#[ignore = "takes minutes"]
fn boundary_values_and_many_random_requests_get_responses_within_the_document() {
    let paths = std::env::var("TIDEPOOL_API_PATHS").unwrap_or("/".into());
    run_schemathesis(&format!(
        "--phases=coverage,fuzzing --max-examples=25 --include-path-regex={paths}"
    ));
}
