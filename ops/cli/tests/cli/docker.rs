//! The most common command lines of Docker, each with what it does here.

use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::Run;
use crate::exec::exit;
use crate::output::{ID, image, restored, sandbox};
use crate::server::{Reply, RunningProgram, Server, Step};

use self::Outcome::{Does, Refuses};

enum Outcome {
    /// It succeeds. It sends exactly these requests that change something, each as the method, the
    /// end of the path and some fields of the body. It prints the text on stdout or stderr.
    Does(&'static [&'static str], &'static str),
    /// It fails with this exit code and this advice, and changes nothing.
    Refuses(i32, &'static str),
}

const CREATE: &str = "POST /sandboxes";
const EXEC: &str = "POST /exec";
const DELETE: &str = "DELETE ?forget=true";

/// `web` runs, `old` is stopped, and the image `app` has the entrypoint `start` and the command
/// `serve`. `--name web` stands where Docker would make up a name.
#[rustfmt::skip]
const COMMON_LINES: [(&str, Outcome); 40] = [
    ("ps", Does(&[], "running")),
    ("ps -a", Does(&[], "stopped")),
    ("ps -aq", Does(&[], "00112233445566778899aabbccddeeff\n")),
    ("images", Does(&[], "5.0 MiB")),
    ("image ls", Does(&[], "5.0 MiB")),
    ("pull app:1", Does(&["POST /pull"], "pulled")),
    ("build -t app:1 .", Does(
        &["PUT /builds/context", r#"POST /builds {"name":"app:1"}"#], "have no network")),
    ("build -t app --no-cache -f Dockerfile --build-arg V=2 .", Does(
        &["PUT /builds/context", r#"POST /builds {"name":"app","fresh_from":0}"#], "built")),
    ("run --name web app", Does(
        &[r#"POST /sandboxes {"image":"app","network":false,"agent":null}"#,
          r#"POST /exec {"argv":["start","serve"]}"#], "")),
    ("run --name web -it --rm app bash", Does(
        &[CREATE, r#"POST /exec {"argv":["start","bash"],"stdin":true}"#, DELETE],
        "has no network")),
    ("run --name web --rm --entrypoint sh app -c date", Does(
        &[CREATE, r#"POST /exec {"argv":["sh","-c","date"]}"#, DELETE], "")),
    ("run -d --name web app", Does(&[CREATE, r#"POST /exec {"background":true}"#], "web\n")),
    ("run --name web --init --platform linux/amd64 --restart no --cap-add CHOWN --memory-swap -1 \
      --shm-size 1m --tmpfs /t:size=1k --ulimit core=0:-1 --add-host db:::1 \
      --mount type=bind,src=/a,dst=/b,readonly app", Does(
        &[r#"POST /sandboxes {"shm_bytes":1048576,
            "tmpfs":[{"target":"/t","size_bytes":1024}],
              "ulimits":{"core":{"soft":0,"hard":-1}},"extra_hosts":{"db":"::1"},
              "mounts":[{"source":"/a","target":"/b","read_only":true}]}"#, EXEC], "")),
    ("run --name web -p 0:80 app", Does(&[CREATE, EXEC], "leads to port 80 of web")),
    ("run -d --rm --name web --key k app", Does(
        &[r#"POST /sandboxes {"main_key":"k","remove_after_main":true}"#, EXEC], "web\n")),
    ("run --name web -e A=1 -e TERM --env-file vars app", Does(
        &[r#"POST /sandboxes {"env":["B='x y' $A","A=1","TERM=xterm-test"]}"#, EXEC], "")),
    ("run --name web -v data:/data app", Does(
        &[r#"POST /sandboxes {"volumes":[{"name":"data","path":"/data"}]}"#,
          r#"POST /exec {"argv":["start","serve"]}"#], "")),
    ("run --name web -v /srv:/code:ro -w /code app make", Does(
        &[r#"POST /sandboxes {"cwd":"/code",
              "mounts":[{"source":"/srv","target":"/code","read_only":true}]}"#,
          r#"POST /exec {"argv":["start","make"]}"#], "")),
    ("run --name web -m 512m --cpus 2 -u 1000 app", Does(
        &[r#"POST /sandboxes {"memory_bytes":536870912,"cpu_millis":2000,"user":"1000"}"#, EXEC],
        "")),
    ("run --network none --name web app", Does(
        &[r#"POST /sandboxes {"image":"app","network":false}"#, EXEC], "")),
    ("run --network host app", Refuses(2, "tidepool port")),
    ("run -d --restart always app", Refuses(2, "outlives its host")),
    ("run --privileged app", Refuses(2, "--isolation vm")),
    ("exec -it web bash", Does(&[r#"POST /exec {"argv":["bash"],"stdin":true}"#], "")),
    ("exec -d -u root web cron -f", Does(
        &[r#"POST /exec {"argv":["cron","-f"],"user":"root","background":true}"#], "")),
    ("logs -f web", Does(&[], "ready")),
    ("stop web", Does(&["POST /stop"], "stopped web")),
    ("start old", Does(&["POST /restore"], "started old with 1 process")),
    ("restart web", Refuses(2, "`tidepool stop` and `tidepool start`")),
    ("kill web", Refuses(2, "tidepool sandbox rm NAME")),
    ("rm old", Does(&[DELETE], "removed old and its checkpoints")),
    ("rm web", Refuses(11, "stop it first, or add --force")),
    ("rm -f web nobody", Does(&[DELETE], "removed web")),
    ("rmi app", Refuses(2, "tidepool image rm IMAGE")),
    ("inspect web app", Does(&[], r#""entrypoint": ["#)),
    ("inspect -f {{.State}} web", Refuses(2, "--json")),
    ("tag app app:2", Refuses(2, "tidepool image tag")),
    ("push app", Refuses(2, "images stay in the cluster")),
    ("compose up -d", Refuses(2, "--compose FILE")),
    ("system prune -a", Refuses(2, "tidepool gc run")),
];

/// Lines in which the habits of Docker meet the forms of earlier releases.
#[rustfmt::skip]
const MIXED_LINES: [(&str, Outcome); 18] = [
    ("run --name web --image app --network none -- id", Does(
        &[r#"POST /sandboxes {"network":false}"#, r#"POST /exec {"argv":["id"]}"#], "")),
    ("run --name web --image app -itv /a:/b -v /c:/d ls -v e:f", Does(
        &[CREATE, r#"POST /exec {"argv":["ls","-v","e:f"],"stdin":true}"#], "")),
    ("run --name web --image app --network ls --network none", Does(
        &[r#"POST /sandboxes {"network":true,"agent":"other"}"#,
          r#"POST /exec {"argv":["ls","--network","none"]}"#], "")),
    ("run --name web --image app --network -- none", Does(
        &[r#"POST /sandboxes {"network":true}"#, r#"POST /exec {"argv":["none"]}"#], "")),
    ("run --name web --image app --network host example.test", Does(
        &[CREATE, r#"POST /exec {"argv":["host","example.test"]}"#], "`host` is the command")),
    ("run --name web --image app -e A=1 -v /bin/ls", Does(
        &[r#"POST /sandboxes {"env":[]}"#, r#"POST /exec {"argv":["/bin/ls"],"env":["A=1"]}"#],
        "POST /v1/sandboxes")),
    ("run --name web --network bridge app -- id", Does(
        &[r#"POST /sandboxes {"network":true}"#, r#"POST /exec {"argv":["start","id"]}"#], "")),
    ("sandbox create web --network app -m 2Gi", Does(
        &[r#"POST /sandboxes {"image":"app","network":true,"memory_bytes":2147483648}"#], "")),
    ("run --network backend app", Refuses(2, "choose `bridge` or `none`")),
    ("run --network none --allow example.test app", Refuses(2, "excludes")),
    ("run -p 53:53/udp app", Refuses(2, "one TCP port")),
    ("run --env-file Dockerfile app", Refuses(2, "line 1 is neither KEY=VALUE nor KEY")),
    ("sandbox create web app --network none", Refuses(2, "leave it out to have none")),
    ("build --network=host -t app .", Refuses(2, "write --network alone")),
    ("image build -t app .", Refuses(2, "tidepool build -t NAME DIR")),
    ("image inspect app", Refuses(2, "tidepool inspect IMAGE")),
    ("volume ls", Refuses(2, "tidepool volume list")),
    ("top web", Refuses(2, "tidepool command list NAME")),
];

fn start_server() -> Server {
    let mut app = image();
    (app["entrypoint"], app["cmd"]) = (json!(["start"]), json!(["serve"]));
    let (web, old) = (sandbox("web", "running"), sandbox("old", "dead"));
    let started = json!({"type": "started", "key": "k", "replayed": false, "pid": 7});
    let exec = Reply::steps([Step::Line(started), exit(json!({"code": 0}))]);
    let ready = json!({"time_ms": 0, "key": "k", "is_stderr": false, "data": "cmVhZHkK"});
    let log = json!({"sandbox": ID, "entries": [ready], "next": "1", "is_stopped": true});
    let by_id = |end: &str| format!("/v1/sandboxes/{ID}{end}");
    let (show, stop, restore) = (by_id(""), by_id("/stop"), by_id("/restore"));
    let remove = by_id("?forget=true");
    let server = Server::new([
        ("GET /v1/sandboxes", Reply::json(json!([web, old]))),
        ("POST /v1/sandboxes", Reply::done(web.clone())),
        ("/v1/sandboxes/web", Reply::json(web.clone())),
        ("/v1/sandboxes/old", Reply::json(old)),
        ("/v1/sandboxes/web/exec", exec),
        ("/v1/sandboxes/web/logs?", Reply::json(log)),
        (&show, Reply::json(web)),
        (&remove, Reply::json(json!({}))),
        (&stop, Reply::json(json!({}))),
        (&restore, Reply::done(restored())),
        ("/v1/images", Reply::json(json!([app]))),
        ("/v1/images/app", Reply::json(app.clone())),
        ("/v1/images/debian", Reply::json(app.clone())),
        ("/v1/images/app%3A1/pull", Reply::done(app.clone())),
        ("/v1/builds/context", Reply::json(app.clone())),
        (
            "/v1/builds",
            Reply::lines([json!({"type": "done", "result": app})]),
        ),
    ]);
    let files = [
        ("Dockerfile", "FROM app\n"),
        ("vars", "\u{feff}# note\nA=old\n\n  B='x y' $A\r\nNOT_SET\n"),
    ];
    std::fs::create_dir(server.dir().join("work")).unwrap();
    for (name, text) in files {
        std::fs::write(server.dir().join("work").join(name), text).unwrap();
    }
    server
}

/// Runs a line, and returns the requests that change something, each with its body.
fn run_line(server: &Server, line: &str) -> (Run, Vec<(String, Value)>) {
    let known = server.requests().len();
    let mut command = server.command(line);
    command.current_dir(server.dir().join("work"));
    // No login of the user's Docker is read.
    command
        .env("HOME", server.dir())
        .env("DOCKER_CONFIG", server.dir());
    let run = RunningProgram::start(command.stdout(Stdio::piped()).stderr(Stdio::piped())).finish();
    let mut requests = server.requests().split_off(known);
    requests.retain(|r| !r.line.starts_with("GET") && !r.line.contains("/execs/"));
    let parse = |body: &[u8]| serde_json::from_slice(body).unwrap_or_default();
    let changes = requests.iter().map(|r| (r.line.clone(), parse(&r.body)));
    (run, changes.collect())
}

fn matches_request(expected: &str, (line, body): &(String, Value)) -> bool {
    let mut parts = expected.splitn(3, ' ');
    let (method, path) = (parts.next().unwrap(), parts.next().unwrap());
    let fields: Value = serde_json::from_str(parts.next().unwrap_or("{}")).unwrap();
    let mut fields = fields.as_object().unwrap().iter();
    line.starts_with(method)
        && line.contains(path)
        && fields.all(|(name, value)| body[name] == *value)
}

fn check_lines(lines: &[(&str, Outcome)]) {
    let (server, mut wrong) = (start_server(), Vec::new());
    for (line, outcome) in lines {
        let (run, changes) = run_line(&server, line);
        let (code, expected, text) = match *outcome {
            Does(expected, text) => (0, expected, text),
            Refuses(code, advice) => (code, &[][..], advice),
        };
        let mut pairs = expected.iter().zip(&changes);
        let is_right = run.code == code
            && (run.stdout.contains(text) || run.stderr.contains(text))
            && expected.len() == changes.len()
            && pairs.all(|(expected, found)| matches_request(expected, found));
        if !is_right {
            wrong.push(format!("{line}: {run:?} {changes:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn common_lines_of_docker_work_or_name_the_right_command() {
    check_lines(&COMMON_LINES);
}

#[test]
fn released_lines_keep_their_meaning_beside_the_options_of_docker() {
    check_lines(&MIXED_LINES);
}

#[test]
fn ps_without_all_leaves_out_stopped_sandboxes() {
    let run = start_server().run("ps");
    assert!(
        run.stdout.contains("web") && !run.stdout.contains("old"),
        "{run:?}"
    );
}

#[test]
fn run_mentions_its_missing_network_only_after_a_failure() {
    for code in [0, 6] {
        let started = json!({"type": "started", "key": "k", "replayed": false});
        let exec = Reply::steps([Step::Line(started), exit(json!({"code": code}))]);
        let server = Server::new([
            ("POST /v1/sandboxes", Reply::done(sandbox("web", "running"))),
            ("/v1/sandboxes/web/exec", exec),
        ]);
        let run = server.run("run --name web --entrypoint curl app");
        assert_eq!(
            (run.code, run.stderr.contains("has no network")),
            (code, code != 0),
            "{run:?}"
        );
    }
}

#[test]
fn line_without_a_command_prints_the_help_also_with_variables() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidepool"));
    let run = Run::from(command.env("TIDEPOOL_SOCKET", "absent").output().unwrap());
    assert!(
        run.code == 2 && run.stderr.contains("Commands:\n"),
        "{run:?}"
    );
}
