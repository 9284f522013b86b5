//! The places of volumes and images in a sandbox, and the requests that are refused.

use serde_json::json;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, EXIT_NOT_FOUND};

use super::{assert_refused, read_file, run, run_inside, write_file};

/// Fills the current directory with each kind of entry. `$1` is the content of its linked file.
const FILL: &str = r#"fill() { cd $2; echo $1 > f; mkdir -p d/empty; ln f d/g; ln -s f link
    mkfifo pipe; chown 7:8 f; chmod 4750 f; touch -d @1000 f; }"#;
const DESCRIBE: &str = "cat f d/g; stat -c '%h %a %u:%g %Y' d/g; find . -printf '%y %p\n' | sort";

/// Both volumes were written at one path, so their groups of hard links had the same number.
fn check_volumes_stay_apart(host: &TestHost) {
    let mut expected = Vec::new();
    for name in ["one", "two"] {
        run(host, &format!("volume create {name}"));
        run(host, &format!("sandbox create w small --volume {name}:/v"));
        let script = format!("{FILL}; fill {name} /v; {DESCRIBE}");
        expected.push(run_inside(host, "w", &script));
        run(host, "sandbox rm --forget w");
    }
    assert!(expected[0].starts_with("one\none\n2 4750 7:8 1000\n"));
    // The image has a symbolic link /lib, and files in /etc/skel.
    let mounts = "--volume one:/lib/one --volume two:/etc/skel:ro --mount-image small:/opt/tools";
    let created = run(host, &format!("sandbox create both small {mounts}"));
    assert_eq!(created["volumes"][0]["path"], "/usr/lib/one");
    run_inside(host, "both", "touch /root/turn");
    host.kill_and_restore("both");
    for (path, expected) in ["/lib/one", "/etc/skel"].iter().zip(expected) {
        let found = run_inside(host, "both", &format!("cd {path}; {DESCRIBE}"));
        assert_eq!(found, expected);
    }
    let tools = "/opt/tools/usr/bin/echo runs; touch /opt/tools/x || true; ls /lib/python3 -d";
    let output = run_inside(host, "both", tools);
    assert!(output.starts_with("runs\n") && output.contains("Read-only"));
}

fn check_empty_volume_takes_the_files_of_the_image(host: &TestHost) {
    run(host, "volume create home");
    run(host, "sandbox create s small --volume home:/etc/skel");
    assert!(read_file(host, "home", ".profile").contains("bash"));
    run_inside(host, "s", "rm /etc/skel/.bash*");
    host.kill_and_restore("s");
    assert_eq!(run_inside(host, "s", "ls -A /etc/skel"), ".profile\n");
    run(host, "sandbox rm --forget s");
}

fn check_refusals(host: &TestHost) {
    let source = tempfile::tempdir().unwrap();
    let overlap = format!("--volume home:/v --mount {}:/v/m", source.path().display());
    for (options, reason) in [
        ("--volume home:/", "which the sandbox needs"),
        ("--volume home:/proc/v", "which the sandbox needs"),
        (
            "--volume home:/etc/passwd/v",
            "does not lead to a directory",
        ),
        ("--volume home:/v/../w", "has .."),
        ("--volume home:/lib/v --volume two:/usr/lib/v/w", "overlap"),
        (overlap.as_str(), "overlap"),
        ("--volume home:/v --volume home:/w", "only one path"),
        ("--volume home:/v --durability journaled", "journaled"),
        ("--volume home:/v --isolation vm", "microVM"),
        ("--volume ./home:/v", "use --mount"),
    ] {
        let line = format!("sandbox create bad small {options}");
        assert_refused(host, &line, EXIT_INVALID, reason);
    }
    let create = "sandbox create bad small --volume home:/v --volume";
    let missing = format!("{create} none:/w");
    assert_refused(host, &missing, EXIT_NOT_FOUND, "volume create none");
    assert_refused(host, &format!("{create} one:/w"), EXIT_CONFLICT, "both");
    assert_eq!(run(host, "volume show home")["writer"], json!(null));
    assert_refused(host, "volume create home", EXIT_CONFLICT, "exists");
    assert_refused(host, "volume create a:b", EXIT_INVALID, "cannot name");
}

#[test]
fn volumes_and_images_appear_whole_at_their_paths() {
    let host = TestHost::new();
    check_volumes_stay_apart(&host);
    check_empty_volume_takes_the_files_of_the_image(&host);
    check_refusals(&host);
    assert_eq!(run(&host, "image list").as_array().unwrap().len(), 1);

    // A large file arrives on demand, and takes nothing of the sandbox's limit.
    let large = "0123456789abcde\n".repeat(1 << 20);
    write_file(&host, "home", "large", &large).json();
    let create = "sandbox create tight small --disk 16MiB --volume home:/v";
    run(&host, create);
    let script = "uniq -c /v/large; head -c 8M /dev/zero > /v/more; echo end >> /v/large";
    let counted = run_inside(&host, "tight", script);
    assert_eq!(counted.trim(), "1048576 0123456789abcde");
    assert!(read_file(&host, "home", "large") == large + "end\n");
}
