//! Pulls from Debian's docker-registry on loopback, of images that buildah, skopeo and umoci made.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Instant;

use serde_json::json;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::registry::{LOGIN, build_response, run_script, serve_http};
use tidepool_cluster_tests::{run_command, wait_until};

use super::pulls::{expect_failure, prepare_host, run, run_with_logins};

/// The account `ann` with the password `secret`.
const HTPASSWD: &str = "ann:$2b$04$weP8aJ5MCAOKuzfT0jidj.dLEmOeGmrC3uRw8WXGT880.MFpxG6T.";
/// Makes the key and certificate with which a registry speaks TLS and checks tokens.
const MAKE_CERTIFICATE: &str = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem \
    -out cert.pem -subj /CN=registry -addext subjectAltName=IP:127.0.0.1 \
    -addext basicConstraints=critical,CA:FALSE";
/// Prints a token that lets its bearer pull `app` for an hour.
const SIGN_TOKEN: &str = r#"
    encode() { basenc --base64url -w0 | tr -d =; }
    chain=$(openssl x509 -in cert.pem -outform der | base64 -w0) now=$(date +%s)
    head=$(printf '{"typ":"JWT","alg":"RS256","x5c":["%s"]}' "$chain" | encode)
    access='[{"type":"repository","name":"app","actions":["pull"]}]'
    claims=$(printf '{"iss":"test","aud":"test","nbf":%d,"exp":%d,"access":%s}' \
        $((now - 60)) $((now + 3600)) "$access" | encode)
    printf %s "$head.$claims.$(printf %s "$head.$claims" |
        openssl dgst -sha256 -sign key.pem | encode)"
"#;
/// Builds a base with buildah, changes it with umoci, and pushes it in three forms.
const PUBLISH: &str = r#"
    buildah() { command buildah --root "$PWD/b" --runroot "$PWD/r" --storage-driver vfs "$@"; }
    (cd "$ROOTFS"; tar -c bin lib lib64 etc root opt var/lib/dpkg/status usr/lib64 \
        usr/bin/{sh,dash,find,sort,cksum,tac} usr/share/{doc,zoneinfo} \
        usr/lib/*-linux-gnu/{libc.so,libm.so,libselinux,libpcre2,ld-linux}*) >base.tar
    work=$(buildah from scratch)
    buildah add "$work" base.tar /
    buildah config --env A=b --workingdir /root "$work"
    buildah commit --rm --quiet "$work" base
    buildah push --tls-verify=false --creds ann:secret base "$REGISTRY/app:buildah"
    skopeo copy --src-tls-verify=false --src-creds ann:secret \
        "docker://$REGISTRY/app:buildah" oci:layout:buildah

    umoci unpack --image layout:buildah bundle
    (cd bundle/rootfs
        rm -r usr/share/doc usr/bin/tac
        echo file >usr/share/doc; mkdir -p usr/bin/tac opt/a/b
        head -c 3M /dev/urandom >opt/a/noise; ln opt/a/noise opt/a/b/same; ln -s a/b opt/link
        truncate -s 5M opt/zeros; mkfifo opt/fifo; echo x >opt/own; chown 7:8 opt/own
        chmod 4711 opt/own; python3 -c 'import os; os.setxattr("opt/own", "user.note", b"x")')
    umoci repack --image layout:umoci bundle
    mkdir new; echo inserted >new/file
    umoci insert --image layout:umoci --opaque new /var/lib

    push() { skopeo copy --dest-tls-verify=false --dest-creds ann:secret "$@"; }
    push oci:layout:umoci "docker://$REGISTRY/app:umoci"
    umoci insert --image layout:buildah --tag skopeo --whiteout /usr/bin/tac
    push --format v2s2 oci:layout:skopeo "docker://$REGISTRY/app:skopeo"
    skopeo copy oci:layout:skopeo docker-archive:saved.tar:app:skopeo
    skopeo copy oci:layout:skopeo dir:copied
    for tag in buildah umoci skopeo; do umoci raw unpack --image "layout:$tag" "root-$tag"; done
"#;
/// Describes the files below the working directory that a sandbox shows unchanged.
const LIST_FILES: &str = "find usr opt var ! -type d -printf '%p %y %m %U %G %n %s %T@ %l\\n' \
    -type f -exec cksum {} + | LC_ALL=C sort | cksum";
/// Pushes fifty images with one base. Their files are random, so compression hides no overhead.
const PUBLISH_FIFTY: &str = r#"
    python3 - <<'END'
import os, random
random.seed(1)
def fill(root, files):
    for n in range(files):
        os.makedirs(f"{root}/d{n % 40}", exist_ok=True)
        with open(f"{root}/d{n % 40}/f{n}", "wb") as file:
            file.write(random.randbytes(int(2 ** random.uniform(6, 17))))
fill("files/base", 2000)
for n in range(50):
    fill(f"files/{n}", 10)
END
    umoci init --layout layout; umoci new --image layout:base
    umoci insert --image layout:base files/base /usr
    for n in $(seq 0 49); do
        umoci insert --image layout:base --tag "$n" "files/$n" /usr
        skopeo copy --quiet --dest-tls-verify=false "oci:layout:$n" "docker://$REGISTRY/app:$n"
    done
    find files -type f -exec cat {} + | wc -c
"#;

/// A process of docker-registry. All with one directory have the same images.
struct RealRegistry {
    child: Child,
    addr: String,
}

impl RealRegistry {
    /// `more` continues the section `http` of its configuration.
    fn start(dir: &Path, name: &str, more: &str) -> Self {
        let installer =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/lib/install-image-tools");
        let server = run_command(installer, &[] as &[&str]);
        let config = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}/store}}}}\n\
             http:\n  addr: 127.0.0.1:0\n{more}",
            dir.display()
        );
        let (file, log) = (
            dir.join(format!("{name}.yml")),
            dir.join(format!("{name}.log")),
        );
        std::fs::write(&file, config).unwrap();
        let output = File::create(&log).unwrap();
        let mut command = Command::new(server.trim());
        command.arg("serve").arg(file).current_dir(dir);
        command.stdout(output.try_clone().unwrap()).stderr(output);
        let mut registry = Self {
            child: command.spawn().expect("the registry starts"),
            addr: String::new(),
        };
        wait_until("the registry listens", || {
            let log = std::fs::read_to_string(&log).unwrap();
            let rest = log.split_once("listening on ").map(|(_, rest)| rest);
            let addr = rest.and_then(|rest| rest.split_once([',', '"']));
            registry.addr = addr.unwrap_or_default().0.to_owned();
            !registry.addr.is_empty()
        });
        registry
    }

    fn publish(&self, dir: &Path, script: &str) -> String {
        let start = format!(
            "export REGISTRY={} TMPDIR=$PWD no_proxy=127.0.0.1",
            self.addr
        );
        run_script(dir, &format!("{start}\n{script}"))
    }
}

impl Drop for RealRegistry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a registry with TLS that takes the tokens of another server.
fn start_with_tokens(dir: &Path) -> RealRegistry {
    run_script(dir, MAKE_CERTIFICATE);
    let token = json!({"token": run_script(dir, SIGN_TOKEN)}).to_string();
    let issuer = serve_http(move |request| {
        let status = if request.has_login() { 200 } else { 401 };
        let body = if request.has_login() {
            token.as_str()
        } else {
            "who?"
        };
        build_response(status, "", body.as_bytes())
    });
    let more = format!(
        "  tls: {{certificate: cert.pem, key: key.pem}}\nauth: {{token: {{realm: \
         'http://{issuer}/token', service: test, issuer: test, rootcertbundle: cert.pem}}}}"
    );
    RealRegistry::start(dir, "tokens", &more)
}

#[test]
#[ignore = "installs a registry and three image tools: ops/test --long"]
fn images_of_real_tools_are_pulled_with_password_and_tokens_and_equal_umocis_tree() {
    let scratch = tempfile::tempdir_in("/var/tmp").unwrap();
    let dir = scratch.path();
    std::fs::write(dir.join("htpasswd"), HTPASSWD).unwrap();
    let auth = "auth: {htpasswd: {realm: test, path: htpasswd}}";
    let (password, tokens) = (
        RealRegistry::start(dir, "password", auth),
        start_with_tokens(dir),
    );
    password.publish(dir, PUBLISH);
    let auths = json!({&password.addr: {"auth": LOGIN}, &tokens.addr: {"auth": LOGIN}});
    std::fs::write(dir.join("config.json"), json!({"auths": auths}).to_string()).unwrap();
    let mut host = prepare_host(&[&password.addr, &tokens.addr]);
    host.start();
    let untrusted = run(&host, &format!("image pull {}/app:umoci", tokens.addr));
    expect_failure(untrusted, 1, "certificate");
    host.stop();
    host.add_option("--registry-ca", dir.join("cert.pem"));
    host.start();
    let import = |name: &str, source: &str| {
        let line = format!("image import {name} {}/{source}", dir.display());
        run(&host, &line).json()["tree"].clone()
    };

    for (tag, registry) in [
        ("buildah", &password),
        ("umoci", &tokens),
        ("skopeo", &tokens),
    ] {
        let name = format!("{}/app:{tag}", registry.addr);
        let pull = format!("image pull {name}");
        expect_failure(run(&host, &pull), 1, "access is denied");
        let pulled = run_with_logins(&host, dir, &pull).json();
        assert!(pulled["fetched_bytes"].as_u64() > Some(0), "{pulled}");
        assert_eq!(pulled["tree"], import(tag, &format!("root-{tag}")), "{tag}");
        run(&host, &format!("sandbox create {tag} {name}")).json();
        let inside = host.exec(tag, &format!("echo $A $PWD; cd /; {LIST_FILES}"));
        let outside = run_script(&dir.join(format!("root-{tag}")), LIST_FILES);
        assert_eq!(stdout_of(&inside), format!("b /root\n{outside}"), "{tag}");
    }
    let expected = run(&host, "image show skopeo").json()["tree"].clone();
    for source in ["layout", "saved.tar", "copied"] {
        assert_eq!(
            import(&format!("{source}:skopeo"), source),
            expected,
            "{source}"
        );
    }
}

#[test]
#[ignore = "installs a registry and three image tools: ops/test --long"]
fn fifty_images_with_one_base_take_little_more_than_their_distinct_files() {
    let scratch = tempfile::tempdir_in("/var/tmp").unwrap();
    let registry = RealRegistry::start(scratch.path(), "open", "");
    let distinct = registry.publish(scratch.path(), PUBLISH_FIFTY);
    let distinct: f64 = distinct.trim().parse().unwrap();
    let mut host = prepare_host(&[&registry.addr]);
    host.start();
    let (since, mut fetched) = (Instant::now(), 0.0);
    for n in 0..50 {
        let pulled = run(&host, &format!("image pull {}/app:{n}", registry.addr)).json();
        assert_eq!(pulled["files"], 2000);
        fetched += pulled["fetched_bytes"].as_f64().unwrap();
    }
    let status = run(&host, "status").json();
    let stored = status["store"]["chunk_bytes"].as_f64().unwrap();
    let (stored, fetched, time) = (stored / distinct, fetched / distinct, since.elapsed());
    println!("of {distinct} bytes: {stored:.3} stored, {fetched:.3} fetched, in {time:?}");
    assert!(
        (1.0..=1.1).contains(&stored) && fetched <= 1.1,
        "{stored} {fetched}"
    );
}
