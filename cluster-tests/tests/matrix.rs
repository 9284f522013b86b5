//! Tries each cell of the manual's table of abilities, which the host's own table generates. A cell
//! needs a scenario that passes, or that ends in the cell's refusal or warning.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tidepool_cluster_tests::agents::ScriptedModel;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::network::TestNetwork;
use tidepool_cluster_tests::output::{EXIT_INVALID, exit_code_of, stdout_of};
use tidepool_cluster_tests::{TestHost, wait_until};
use tidepool_model_server::script::Script;
use tidepool_model_server::server::Behavior;

const TABLE: &str = include_str!("../../docs/reference/abilities.md");

/// The warnings of a scenario that has passed, or the refusal that has ended it.
type Outcome = Result<String, String>;
type Scenario = fn(&Column) -> Outcome;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("have services", try_services),
    ("have --volume", try_volume),
    ("have --mount-image", try_mounted_image),
    ("have --mount", try_host_mount),
    ("have --tmpfs or --shm-size", try_memory_mounts),
    ("be resized", try_resize),
    ("take a merge", try_merge),
    ("have ready instances", try_ready_instance),
    ("use --skip-untouched-servers", try_untouched_servers),
    ("use --own-size", try_own_size),
    ("be the base of an image", try_base_of_image),
    ("serve SSH", try_ssh),
    ("serve MCP", try_mcp),
    ("give patches", try_patch),
    ("have egress rules", try_egress),
    ("have --agent", try_agent),
    ("be backed up", try_backup),
    ("sleep", try_sleep),
    ("keep logs", try_logs),
];

/// A host with the sandbox `a` of one kind. Scenarios call their further sandbox `b`.
struct Column {
    host: TestHost,
    network: TestNetwork,
    kind: &'static str,
    dir: tempfile::TempDir,
}

impl Column {
    fn locate(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Runs the command line, which must succeed or refuse. Returns its document and its warnings.
    fn ask(&self, line: &str) -> Result<(Value, String), String> {
        let output = self.host.cli(line.split_whitespace());
        match output.code {
            0 => Ok((output.json(), output.stderr)),
            EXIT_INVALID => Err(output.stderr + &output.stdout),
            _ => panic!("{}: {line}: {output:?}", self.kind),
        }
    }

    /// The default service is not the first, and both mount a volume.
    fn describe_project(&self) -> String {
        let mut service = json!({"image": "small", "volumes": ["shared:/shared"]});
        let main = service.clone();
        service["command"] = json!(["sleep", "9999"]);
        let services = json!({"aside": service, "main": main});
        let file = self.locate("compose.yaml");
        let project = json!({"volumes": {"shared": {}}, "services": services});
        std::fs::write(&file, project.to_string()).unwrap();
        format!("--compose {file} --default-service main")
    }

    fn create(&self, name: &str, options: &str) -> Outcome {
        let source = match self.kind {
            "container" => "small".into(),
            "group" => self.describe_project(),
            _ => "small --isolation vm".into(),
        };
        Ok(self
            .ask(&format!("sandbox create {name} {source} {options}"))?
            .1)
    }

    #[track_caller]
    fn run(&self, sandbox: &str, script: &str) -> String {
        let result = self.host.exec(sandbox, script);
        stdout_of(&result).trim_end().to_owned()
    }
}

fn try_services(column: &Column) -> Outcome {
    if column.kind == "microVM" {
        column.ask(&format!(
            "sandbox create b {} --isolation vm",
            column.describe_project()
        ))?;
    }
    let (result, warnings) = column.ask("exec a --service aside -- cat /etc/hostname")?;
    assert_eq!(stdout_of(&result), "aside\n");
    Ok(warnings)
}

fn try_volume(column: &Column) -> Outcome {
    column.ask("volume create out")?;
    let warnings = column.create("b", "--volume out:/new/out")?;
    column.run("b", "echo answer >/new/out/note");
    column.host.kill_and_restore("b");
    let verifier = "run --rm --volume out:/in:ro small -- cat /in/note";
    assert_eq!(stdout_of(&column.ask(verifier)?.0), "answer\n");
    Ok(warnings)
}

fn try_mounted_image(column: &Column) -> Outcome {
    let warnings = column.create("b", "--mount-image small:/tools")?;
    column.run(
        "b",
        "cmp /tools/etc/passwd /etc/passwd && ! touch /tools/new",
    );
    Ok(warnings)
}

fn try_memory_mounts(column: &Column) -> Outcome {
    let options =
        "--tmpfs /scratch:size=1m --shm-size 2m --ulimit nofile=99 --add-host db:10.0.0.5";
    let warnings = column.create("b", options)?;
    column.run("b", "echo kept >/scratch/note");
    column.host.kill_and_restore("b");
    let look = "cat /scratch/note; stat -fc %b /scratch /dev/shm; ulimit -Hn; getent hosts db";
    let seen = column.run("b", look);
    let seen = Vec::from_iter(seen.split_whitespace());
    assert_eq!(seen, ["kept", "256", "512", "99", "10.0.0.5", "db"]);
    Ok(warnings)
}

fn try_host_mount(column: &Column) -> Outcome {
    std::fs::create_dir(column.locate("lent")).unwrap();
    std::fs::write(column.locate("lent/note"), "of the host").unwrap();
    let warnings = column.create("b", &format!("--mount {}:/lent:ro", column.locate("lent")))?;
    assert_eq!(column.run("b", "cat /lent/note"), "of the host");
    Ok(warnings)
}

fn try_resize(column: &Column) -> Outcome {
    let read_disk_kib = || {
        column
            .run("a", "df --output=size / | tail -n 1")
            .trim()
            .parse::<u64>()
    };
    let before = read_disk_kib().unwrap();
    let (resized, warnings) = column.ask("sandbox resize a --cpus 1.5 --disk 2GiB")?;
    assert_eq!(resized["limits"]["cpu_millis"], 1500);
    assert!(read_disk_kib().unwrap() > before);
    Ok(warnings)
}

fn try_merge(column: &Column) -> Outcome {
    column.ask("fork a b")?;
    column.run("b", "echo theirs >/root/merged");
    let warnings = column.ask("checkpoint merge b --into a")?.1;
    assert_eq!(column.run("a", "cat /root/merged"), "theirs");
    Ok(warnings)
}

fn try_ready_instance(column: &Column) -> Outcome {
    let warnings = column.ask("checkpoint ready a @1 --forks 1")?.1;
    let fork = column.ask("fork a b --checkpoint @1")?.0;
    assert!(fork["ready_for_ms"].is_u64(), "{fork}");
    column.run("b", "true");
    column.ask("checkpoint ready a @1 --forks 0")?;
    Ok(warnings)
}

fn try_untouched_servers(column: &Column) -> Outcome {
    let warnings = column.create("b", "--skip-untouched-servers")?;
    if warnings.is_empty() {
        let server = "import time\nwhile True: time.sleep(0.001)";
        column.run("b", &format!("python3 -c '{server}' >/dev/null 2>&1 &"));
        wait_until("a turn keeps the dump", || {
            let turn = &column.host.exec("b", "true")["turn"];
            turn["evidence"]
                .to_string()
                .contains("untouched servers keep their dump")
        });
    }
    Ok(warnings)
}

fn try_own_size(column: &Column) -> Outcome {
    let warnings = column.create("b", "--own-size --cpus 3")?;
    column.host.kill_and_restore("b");
    assert_eq!(
        column.run("b", "nproc; grep -c ^processor /proc/cpuinfo"),
        "3\n3"
    );
    if column.kind == "group" {
        column.ask("sandbox resize b --cpus 8")?;
        let result = column.ask("exec b --service aside -- nproc")?.0;
        assert_eq!(stdout_of(&result), "4\n");
    }
    Ok(warnings)
}

fn try_base_of_image(column: &Column) -> Outcome {
    let build = json!({"name": "built", "base": {"kind": "image_of_sandbox", "name": "a"}});
    let call = calls::build_image(&serde_json::from_value(build).unwrap());
    let events = column.host.api().read_all_events(call).unwrap();
    let last = serde_json::to_string(&events.last()).unwrap();
    if last.contains(r#""kind":"invalid""#) {
        return Err(last);
    }
    let result = column.ask("run --rm built -- echo runs")?.0;
    assert_eq!(stdout_of(&result), "runs\n", "{last}");
    Ok(String::new())
}

fn try_ssh(column: &Column) -> Outcome {
    let output = column
        .host
        .cli(["ssh", "a", "echo $((6 * 7)) | tee /root/by-ssh"]);
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (0, "42\n"),
        "{output:?}"
    );
    column.host.kill_and_restore("a");
    assert_eq!(column.run("a", "cat /root/by-ssh"), "42");
    Ok(output.stderr)
}

fn try_mcp(column: &Column) -> Outcome {
    // The server acts only for a team.
    column.ask("team create models --image small")?;
    let warnings = column.create("b", "--team models")?;
    let mut server = column.host.command(["mcp", "--team", "models"]);
    let server = server.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut server = ChildGuard(server.unwrap());
    let mut requests = server.0.stdin.take().unwrap();
    let mut responses = BufReader::new(server.0.stdout.take().unwrap()).lines();
    let mut id = 0;
    let mut ask = |method: &str, params: Value| {
        id += 1;
        let request = json!({"jsonrpc": "2.0", "id": id, "method": method, "params": params});
        writeln!(requests, "{request}").unwrap();
        let response: Value = serde_json::from_str(&responses.next().unwrap().unwrap()).unwrap();
        assert!(
            response["result"].is_object() && response["result"]["isError"] != true,
            "{response}"
        );
        response["result"]["structuredContent"].to_string()
    };
    let client = json!({"name": "matrix", "version": "1"});
    ask(
        "initialize",
        json!({"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}),
    );
    let mut call =
        |name: &str, arguments| ask("tools/call", json!({"name": name, "arguments": arguments}));
    call(
        "write_file",
        json!({"sandbox": "b", "path": "/root/by-mcp", "content": "written"}),
    );
    let result = call(
        "run_command",
        json!({"sandbox": "b", "command": "tr a-z A-Z </root/by-mcp"}),
    );
    assert!(result.contains("WRITTEN"), "{result}");
    column.ask("sandbox rm b --team models")?;
    Ok(warnings)
}

fn try_patch(column: &Column) -> Outcome {
    column.run("a", "mkdir /code && echo line >/code/file");
    let top = if column.kind == "group" { "/main" } else { "" };
    let (patch, warnings) =
        column.ask(&format!("checkpoint diff a @1 --patch --dir {top}/code"))?;
    let text = patch["text"].as_str().unwrap_or_default();
    assert!(
        text.starts_with("diff --git a/file b/file\n") && text.ends_with("+line\n"),
        "{patch}"
    );
    Ok(warnings)
}

fn try_egress(column: &Column) -> Outcome {
    let warnings = column.create("b", "--allow good.test")?;
    let denied = column.host.try_exec("b", "getent hosts bad.test");
    assert_eq!(exit_code_of(&denied), Some(2), "{denied}");
    assert!(
        denied["turn"].to_string().contains("do not allow bad.test"),
        "{denied}"
    );
    Ok(warnings)
}

fn try_agent(column: &Column) -> Outcome {
    let no_time = Duration::ZERO..=Duration::ZERO;
    let model = ScriptedModel::start(Behavior::new(Script::default(), no_time));
    model.listen_in(&column.network.open(1).unwrap(), model.port);
    let warnings = column.create("b", &format!("--agent other {}", model.options().join(" ")))?;
    let agent = r#"python3 -c '
import json, os, urllib.request as http
tools = [{"type": "function", "function": {"name": "bash"}}]
body = {"model": "m", "messages": [{"role": "user", "content": "hello"}], "tools": tools}
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
headers = {"Content-Type": "application/json"}
http.urlopen(http.Request(url, json.dumps(body).encode(), headers)).read()'"#;
    column.run("b", agent);
    let turns = column.ask("turn list b")?.0.to_string();
    assert!(turns.contains("(answer of m)"), "{turns}");
    Ok(warnings)
}

fn try_backup(column: &Column) -> Outcome {
    column.run("a", "echo saved >/root/backed-up");
    let location = format!("--location {}", column.locate("backups"));
    let warnings = column.ask(&format!("backup create {location}"))?.1;
    column.ask("sandbox rm a --forget")?;
    column.ask(&format!("backup restore a {location}"))?;
    assert_eq!(column.run("a", "cat /root/backed-up"), "saved");
    Ok(warnings)
}

fn try_sleep(column: &Column) -> Outcome {
    let pid = column.run("a", "sleep 9999 >/dev/null 2>&1 & echo $!");
    let (asleep, warnings) = column.ask("sandbox sleep a")?;
    assert!(asleep["asleep_since_ms"].is_u64(), "{asleep}");
    column.run("a", &format!("kill {pid}"));
    Ok(warnings)
}

fn try_logs(column: &Column) -> Outcome {
    column.run("a", "echo line of the log");
    let logs = column.host.cli(["logs", "a"]);
    let data = STANDARD.encode("line of the log\n");
    assert!(logs.stdout.contains(&data), "{logs:?}");
    Ok(logs.stderr)
}

/// Lists the rows of the table, each as its ability and its cell for one kind.
fn read_cells(kind: &str) -> Vec<(&'static str, &'static str)> {
    let rows = TABLE
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split(" | "))));
    let position = rows[0]
        .iter()
        .position(|head| *head == kind)
        .expect("a column");
    Vec::from_iter(rows[1..].iter().map(|row| (row[0], row[position])))
}

fn try_column(kind: &'static str) {
    let network = TestNetwork::new([1]);
    let options = vec!["--vm-accelerator=tcg".into()];
    let mut host = TestHost::in_network(network.open(1).unwrap(), options);
    host.start();
    host.import_small();
    let column = Column {
        host,
        network,
        kind,
        dir: tempfile::tempdir().unwrap(),
    };
    column.create("a", "--disk 1GiB").unwrap();
    for (ability, cell) in read_cells(kind) {
        let scenario = SCENARIOS.iter().find(|(name, _)| *name == ability);
        eprintln!("{kind}: {ability}");
        let outcome = scenario.expect("each ability has a scenario").1(&column);
        let fits = match (cell.split_once(": "), &outcome) {
            (Some(("refused", why)), Err(said)) | (Some(("no effect", why)), Ok(said)) => {
                said.contains(why)
            }
            (None, Ok(_)) => cell == "yes",
            _ => false,
        };
        assert!(
            fits,
            "{kind}, {ability}: the table has {cell:?}, but {outcome:?}"
        );
        // Most scenarios have no such sandbox.
        column.host.cli(["sandbox", "rm", "b", "--forget"]);
    }
}

#[test]
fn each_cell_has_a_scenario() {
    let names = Vec::from_iter(SCENARIOS.iter().map(|(name, _)| *name));
    let cells = read_cells("microVM").into_iter();
    assert_eq!(Vec::from_iter(cells.map(|(ability, _)| ability)), names);
}

#[test]
fn container_has_its_abilities() {
    try_column("container");
}

#[test]
fn group_has_its_abilities() {
    try_column("group");
}

#[test]
#[ignore = "boots emulated guests: ops/test --long"]
fn microvm_has_its_abilities() {
    try_column("microVM");
}
