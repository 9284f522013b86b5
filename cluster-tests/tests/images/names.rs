//! The names of images: uploads, tags that move, removal, and two domains in one store.

use std::fs::File;

use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, EXIT_NOT_FOUND};
use tidepool_cluster_tests::registry::{build_layer, run_script};
use tidepool_cluster_tests::store::StoreProcess;
use tidepool_cluster_tests::{CommandOutput, TestHost, program};

use super::pulls::{expect_failure, run};

#[test]
fn each_domain_imports_moves_and_removes_its_own_names() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let store = StoreProcess::start(&dir.path().join("data"), "127.0.0.1:0");
    let hosts = ["one", "two"].map(|domain| {
        let tool = program("tidepool-store");
        let issue =
            format!("issue-client --role host --data data --domain {domain} --out {domain}");
        run_script(dir.path(), &format!("'{}' {issue}", tool.display()));
        let mut host = TestHost::prepare();
        host.add_option("--store", &store.addr);
        host.add_option("--store-identity", dir.path().join(domain));
        host.add_option("--domain", domain);
        host.start();
        host
    });
    let upload = |host: &TestHost, line: &str, bytes: usize| -> CommandOutput {
        let file = dir.path().join("upload.tar");
        std::fs::write(
            &file,
            build_layer(&format!("head -c {bytes} /dev/urandom >f")),
        )
        .unwrap();
        let mut command = host.command(line.split(' '));
        command.stdin(File::open(file).unwrap());
        command.output().unwrap().into()
    };
    let measure = |host: &TestHost, name: &str| {
        let shown = run(host, &format!("image show {name}")).json();
        shown["bytes"].as_u64().unwrap()
    };
    let [one, two] = &hosts;

    upload(one, "image import base -", 1).json();
    upload(two, "image import base -", 2).json();
    assert_eq!((measure(one, "base"), measure(two, "base:latest")), (1, 2));
    expect_failure(
        upload(two, "image import base -", 3),
        EXIT_CONFLICT,
        "--replace",
    );
    run(two, "image tag base team/kept").json();
    upload(two, "image import base - --replace", 3).json();
    assert_eq!(
        (measure(two, "base"), measure(two, "team/kept:latest")),
        (3, 2)
    );
    run(two, "image tag team/kept base:latest").json();
    assert_eq!((measure(one, "base"), measure(two, "base")), (1, 2));
    assert_eq!(run(two, "image list").json().as_array().unwrap().len(), 2);
    expect_failure(run(one, "image rm team/kept"), EXIT_NOT_FOUND, "no image");
    expect_failure(
        run(one, "image tag base .hidden"),
        EXIT_INVALID,
        "invalid image name",
    );
    expect_failure(
        run(one, "image import empty -"),
        EXIT_INVALID,
        "the archive",
    );

    run(one, "image rm base --dry-run").json();
    expect_failure(run(one, "image rm base absent"), 3, "1 of 2");
    expect_failure(run(one, "image show base"), EXIT_NOT_FOUND, "no image");
    assert_eq!(measure(two, "base"), 2);
}
