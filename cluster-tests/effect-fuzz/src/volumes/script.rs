//! Draws the group and its turns. Many operations fail, and that is as good as any other outcome.

use serde_json::{Value, json};
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::{rootfs, run_command};

/// Each service with its files and its directories. A file `p` is a program.
const PLACES: [(&str, &[&str], &[&str]); 3] = [
    (
        "top",
        &["/v/f", "/v/a/f", "/v/a/b/f", "/v/a/p", "/v/c/f"],
        &["/v/a", "/v/a/b", "/v/c"],
    ),
    ("one", &["/f", "/m/f", "/m/b/f", "/m/p"], &["/m", "/m/b"]),
    (
        "two",
        &["/f", "/m/f", "/v/f", "/v/a/f", "/v/a/p"],
        &["/m", "/v/a", "/v/c"],
    ),
];
/// Prints the first content of the volume. `$0` is the root of the image.
const PACK: &str = r#"dir=$(mktemp -d); trap 'rm -r "$dir"' EXIT; cd "$dir"; mkdir -p a/b c
    cp "$0/usr/bin/sleep" a/p; tee f {a,a/b,c}/f <<<first >/dev/null; tar -c . | base64 -w 0"#;
/// Waits until the background process has become its program, or has failed.
const SETTLE: &str = r#"& while [ "$(cat /proc/$!/comm)" = bash ]; do :; done"#;

/// `top` has the whole volume. The other services mount parts of it, also within each other.
pub(super) fn draw_group(random: &mut Random) -> Value {
    let mut describe = |name: &str, mounts: &[(&str, &str)]| {
        let describe_mount = |(subpath, target): &(&str, &str)| {
            let subpath = Some(subpath).filter(|path| !path.is_empty());
            json!({"volume": "v", "subpath": subpath, "target": target,
                   "read_only": random.one_in(3)})
        };
        json!({"name": name, "image": "small",
               "mounts": Vec::from_iter(mounts.iter().map(describe_mount))})
    };
    let mut one = describe("one", &[("a", "/m"), ("f", "/f"), ("c", "/m/b")]);
    let mut two = describe("two", &[("", "/v"), ("a/b", "/m"), ("a/f", "/f")]);
    if random.one_in(2) {
        one["mounts"].as_array_mut().and_then(Vec::pop);
    }
    if random.one_in(2) {
        two["tmpfs"] = json!([{"target": "/v/c"}]);
    }
    let top = json!({"name": "top", "image": "small", "mounts": [{"volume": "v", "target": "/v"}]});
    let archive = run_command("bash", &["-ec", PACK, &rootfs().to_string_lossy()]);
    json!({"volumes": [{"name": "v", "archive": archive}], "services": [top, one, two]})
}

/// Returns a service and a script of Bash. `number` makes its data unique.
pub(super) fn draw_turn(random: &mut Random, number: u64) -> (&'static str, String) {
    let (service, files, dirs) = *random.pick(&PLACES);
    let mut draw_step = || {
        let [file, other] = [*random.pick(files), *random.pick(files)];
        let [dir, other_dir] = [*random.pick(dirs), *random.pick(dirs)];
        let fill = match file.ends_with('p') {
            true => "cat /usr/bin/sleep".into(),
            false => format!("echo {number}"),
        };
        match random.below(20) {
            0 => format!("echo {number} >>{file}"),
            1..=4 => format!("{fill} >{file}.new; chmod +x {file}.new; mv -T {file}.new {file}"),
            5 | 6 => format!("rm {file}"),
            7 => format!("mv -T {file} {other}"),
            8 => format!("ln -f {file} {other}"),
            9 => format!("rm -r {dir}"),
            10 => format!("rm -r {dir}; mkdir -p {dir}"),
            11 => format!("mv -T {dir} {other_dir}.{number}; mkdir -p {dir}"),
            12 if number.is_multiple_of(3) => format!("(exec tail -f {file} 7<{file}) {SETTLE}"),
            12 | 13 => format!("(exec sleep 9999 7<{file}) {SETTLE}"),
            14 => format!("(exec sleep 9999 7>>{file}) {SETTLE}"),
            15 => format!("(cd {dir} && exec sleep 9999) {SETTLE}"),
            16 | 17 => format!("(exec {dir}/p 9999) {SETTLE}"),
            18 => format!("for held in /proc/[0-9]*/fd/7; do echo {number} >>$held; done"),
            _ => format!("mkdir -p {dir}; {fill} >{file}"),
        }
    };
    let steps = [draw_step(), draw_step()].join("; ");
    (service, format!("exec >/dev/null 2>&1; {steps}; true"))
}
