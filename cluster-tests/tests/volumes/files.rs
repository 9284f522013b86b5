//! Reads and changes the files of a volume from outside, with and without a writer.

use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, EXIT_NOT_FOUND};
use tidepool_proto::api::volumes::{ChangeVolume, VolumeOperation, VolumeTarget};

use super::{assert_refused, read_file, run, run_inside, write_file};

fn change(op: VolumeOperation, path: &str, mode: Option<u32>) -> ChangeVolume {
    let target = VolumeTarget {
        path: path.into(),
        mode,
        ..VolumeTarget::default()
    };
    ChangeVolume { op, target }
}

/// Leaves the file `d/a` with the mode 0o600, and the empty directory `d/e`.
fn check_changes(host: &TestHost, content: &str) {
    for path in ["d/a", "/d/sub/b"] {
        write_file(host, "v", path, content).json();
    }
    for request in [
        change(VolumeOperation::SetMetadata, "d/a", Some(0o600)),
        change(VolumeOperation::Remove, "d/sub", None),
        change(VolumeOperation::MakeDir, "d/e", None),
    ] {
        host.api().ask(calls::change_volume("v", &request)).unwrap();
    }
    let listed = run(host, "volume ls v d --depth 9");
    let describe = |entry: &Value| json!([entry["path"], entry["mode"], entry["bytes"]]);
    assert_eq!(
        Value::from_iter(listed.as_array().unwrap().iter().map(describe)),
        json!([["/d/a", 0o600, content.len()], ["/d/e", 0o755, 0]])
    );
    assert_eq!(read_file(host, "v", "d/a"), content);
    for bad in ["d", "d/a/x", "../x"] {
        assert_eq!(write_file(host, "v", bad, "").code, EXIT_INVALID, "{bad}");
    }
    assert_refused(host, "volume read v d/sub/b", EXIT_NOT_FOUND, "/d/sub");
}

#[test]
fn files_change_from_outside_and_a_writer_sees_them() {
    let host = TestHost::new();
    let created = run(&host, "volume create v --key k");
    assert_eq!(run(&host, "volume create v --key k"), created);
    check_changes(&host, "free");
    std::thread::scope(|scope| {
        for name in ["1", "2", "3"] {
            let host = &host;
            scope.spawn(move || write_file(host, "v", name, name).json());
        }
    });
    let shown = run(&host, "volume show v");
    assert_eq!(json!([shown["files"], shown["bytes"]]), json!([4, 7]));

    run(&host, "sandbox create w small --volume v:/v");
    let script = "cat /v/d/a /v/[123]; rmdir /v/d/e; ln -s /etc /v/out";
    assert_eq!(run_inside(&host, "w", script), "free123");
    check_changes(&host, "held");
    let script = "cat /v/d/a; stat -c ' %a' /v/d/a; ls /v/d";
    assert_eq!(run_inside(&host, "w", script), "held 600\na\ne\n");
    assert_eq!(write_file(&host, "v", "out/x", "").code, EXIT_INVALID);
    run(&host, "sandbox sleep w");
    write_file(&host, "v", "d/a", "woke").json();
    host.kill_and_restore("w");
    assert_eq!(run_inside(&host, "w", script), "woke 600\na\ne\n");

    run(&host, "sandbox rm w");
    let refused = write_file(&host, "v", "d/a", "stopped");
    assert_eq!(refused.code, EXIT_CONFLICT, "{refused:?}");
    assert_eq!(read_file(&host, "v", "d/a"), "woke");
}
