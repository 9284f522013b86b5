//! The library that sandboxes preload lets programs of every kind run.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::{SharedHost, run_command};

const SOURCE: &str = include_str!("preloaded_library.c");
/// The compiler's options for a program that names the loader and needs no C library, as Go makes
/// with `-buildmode=pie`.
pub(crate) const WITHOUT_LIBC: &str = "-DBARE -nostdlib -pie";
/// The name of each program, and the compiler's options for it.
const KINDS: [(&str, &str); 10] = [
    ("pie", "-pie"),
    ("fixed", "-no-pie"),
    ("set-uid", "-pie -DUSER=0"),
    ("static", "-static"),
    ("static-pie", "-static-pie"),
    ("bare", WITHOUT_LIBC),
    ("bare-calling-stat", "-DBARE -DCALLS_STAT -nostdlib -pie"),
    ("bare-static-pie", "-DBARE -nostdlib -static-pie"),
    ("bare-i386", "-DBARE -nostdlib -m32 -static"),
    // As with musl, the loader is not that of glibc.
    (
        "other-loader",
        "-DBARE -nostdlib -pie -Wl,--dynamic-linker=/opt/kinds/bare-static-pie",
    ),
];

/// Compiles a program that prints nothing and ends with 0.
pub(crate) fn compile_program(path: &Path, options: &str) {
    let script =
        format!(r#"printf %s "$0" | cc -fPIE -fno-stack-protector {options} -xc - -o "$1""#);
    run_command("sh", &["-c", &script, SOURCE, path.to_str().unwrap()]);
}

#[test]
fn programs_of_every_kind_run_before_and_after_a_restore() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    let kinds = dir.path().join("kinds");
    std::fs::create_dir(&kinds).unwrap();
    std::fs::set_permissions(&kinds, PermissionsExt::from_mode(0o755)).unwrap();
    for (name, options) in KINDS {
        compile_program(&kinds.join(name), options);
    }
    host.create("a");
    host.cli(["cp", kinds.to_str().unwrap(), "a:/opt"]).json();
    host.exec("a", "cd /opt/kinds && chmod 755 * && chmod u+s set-uid");
    let check = || {
        let script = "for program in /opt/kinds/*; do
            $program && LD_BIND_NOW=1 $program && echo ok || echo $program; done 2>&1";
        let ran = host.cli(["exec", "-u", "nobody", "a", "--", "sh", "-c", script]);
        assert_eq!(stdout_of(&ran.json()), "ok\n".repeat(KINDS.len()));
    };
    check();
    host.kill_and_restore("a");
    check();

    // The image has neither a loader for i386 nor an old glibc. Both need references like these.
    for platform in ["x86_64", "i686"] {
        let copy = dir.path().join(platform).display().to_string();
        let library = format!("a:/etc/tidepool/{platform}/device.before-libasan.so");
        host.cli(["cp", &library, &copy]).json();
        let needed = run_command("nm", &["--dynamic", "--undefined-only", &copy]);
        let is_harmless = |line: &str| line.trim().starts_with("w ") && !line.contains('@');
        assert!(needed.lines().all(is_harmless), "{needed}");
    }
}
