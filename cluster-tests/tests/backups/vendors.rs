//! Backups to the kinds of S3 servers and with the kinds of credentials that `vendors.py` imitates.
//! The daemon's network namespace has no way out, so it reaches no metadata address of a cloud.

use std::process::Command;

use tidepool_cluster_tests::clients::{ChildGuard, issue_loopback_certificate};
use tidepool_cluster_tests::network::{TestNetwork, spawn_in};
use tidepool_cluster_tests::{TestHost, wait_until};

use super::run;

struct Rig {
    host: TestHost,
    _services: ChildGuard,
    dir: tempfile::TempDir,
    _network: TestNetwork,
}

impl Rig {
    fn prepare() -> Self {
        let (network, dir) = (TestNetwork::new([1]), tempfile::tempdir().unwrap());
        let file = |name: &str| dir.path().join(name).display().to_string();
        issue_loopback_certificate(&file("cert.pem"), &file("cert.key"));
        let (netns, mut python) = (network.open(1).unwrap(), Command::new("python3"));
        python
            .args(["-c", include_str!("vendors.py")])
            .current_dir(dir.path());
        let services = ChildGuard(spawn_in(&netns, &mut python).unwrap());
        wait_until("the services listen", || {
            dir.path().join("requests").exists()
        });
        let options = vec!["--outbound-ca".into(), file("cert.pem").into()];
        Self {
            host: TestHost::in_network(netns, options),
            _services: services,
            dir,
            _network: network,
        }
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Starts the daemon with these variables, and with an image to back up.
    fn start(&mut self, variables: &[(&str, &str)]) {
        let inherited = std::env::vars().filter(|(name, _)| name.starts_with("AWS_"));
        self.host.env = inherited.map(|(name, _)| (name, String::new())).collect();
        self.host.env.extend(
            variables
                .iter()
                .map(|&(name, value)| (name.into(), value.into())),
        );
        self.host.start();
        let import = format!("image import own {} --replace", self.dir.path().display());
        run(&self.host, &import).json();
    }

    /// Makes a backup. Returns its last request, which releases the lock.
    fn back_up(&self, bucket: &str) -> String {
        run(
            &self.host,
            &format!("backup create --location s3://{bucket}/all"),
        )
        .json();
        let requests = std::fs::read_to_string(self.dir.path().join("requests")).unwrap();
        requests.lines().last().unwrap().to_owned()
    }
}

#[test]
fn backup_passes_a_proxy_to_named_buckets_with_and_without_checksums_while_its_key_is_renewed() {
    let mut rig = Rig::prepare();
    let key = "\u{feff}export AWS_ACCESS_KEY_ID='old' # Ann's\r\n# AWS_ACCESS_KEY_ID=older\r\n\
               $Env:AWS_SECRET_ACCESS_KEY=\"x\"\r\n";
    let key = rig.write("key", key);
    rig.host
        .add_option("--backup-credentials", format!("file:{key}"));
    rig.host
        .add_option("--backup-endpoint", "http://store.test");
    rig.host.add_option("--backup-addressing", "virtual");
    rig.start(&[("HTTP_PROXY", "127.0.0.1:80"), ("NO_PROXY", "other.test")]);
    for bucket in ["locked", "simple"] {
        assert_eq!(
            rig.back_up(bucket),
            format!("DELETE {bucket} renewed us-east-1")
        );
    }
}

#[test]
fn roles_of_containers_sign_for_a_server_with_a_private_ca() {
    let mut rig = Rig::prepare();
    rig.host.add_option("--backup-credentials", "env");
    rig.host
        .add_option("--backup-endpoint", "https://127.0.0.1");
    let (pod, account) = (rig.write("pod", "pod\n"), rig.write("account", "account"));
    let common = [
        ("AWS_REGION", "eu-north-1"),
        (
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "http://127.0.0.1/agent",
        ),
        ("AWS_ENDPOINT_URL_STS", "https://127.0.0.1/sts"),
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/backup"),
    ];
    for (signer, variable) in [
        ("task", ("ALL_PROXY", "127.0.0.1:80")),
        ("pod", ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &*pod)),
        ("account", ("AWS_WEB_IDENTITY_TOKEN_FILE", &*account)),
    ] {
        rig.start(&[&common[..], &[variable]].concat());
        assert_eq!(
            rig.back_up(signer),
            format!("DELETE {signer} {signer} eu-north-1")
        );
        rig.host.stop();
    }
}
