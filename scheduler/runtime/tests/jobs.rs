//! Jobs: streams, exit status, time limits, terminals, idempotency and background processes.

use std::time::Duration;
use tidepool_runtime::{
    ErrorKind, ExitStatus, Job, JobEvent, JobRequest, SandboxError, SandboxSpec, SignalScope,
};

use crate::common::{self, Host, eventually, exec, job, output, script};

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Reads a job's output until it contains `what`, and gives all of it.
async fn read_until(job: &mut Job, what: &str) -> String {
    let mut seen = Vec::new();
    while !text(&seen).contains(what) {
        let event = tokio::time::timeout(Duration::from_secs(30), job.events.recv()).await;
        match event.unwrap_or_else(|_| panic!("never saw {what:?} in {:?}", text(&seen))) {
            Some(JobEvent::Stdout { data, .. }) => seen.extend_from_slice(&data),
            other => panic!("{other:?} before {what:?}; seen {:?}", text(&seen)),
        }
    }
    text(&seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn job_reports_its_streams_and_exit_status() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("streams").await;
    let done = exec(&client, "echo out; echo err >&2; exit 7").await;
    assert_eq!(
        (text(&done.stdout), text(&done.stderr)),
        ("out\n".into(), "err\n".into())
    );
    assert_eq!(
        (done.status, done.timed_out, done.truncated),
        (ExitStatus::Code(7), false, false)
    );
    assert_eq!(
        exec(&client, "kill -SEGV $$").await.status,
        ExitStatus::Signal(11)
    );
    // Output larger than all buffers arrives whole and in order.
    let done = client
        .spawn(script("long", "seq 1 400000"))
        .await
        .expect("spawned")
        .wait(1 << 24)
        .await
        .expect("its end");
    let expected: String = (1..=400_000).map(|n| format!("{n}\n")).collect();
    assert!(!done.truncated && text(&done.stdout) == expected);
    // A failed start names its reason, and the same id can be used again.
    for (argv, expected, why) in [
        (&["/nope"][..], ErrorKind::ProgramNotFound, "No such file"),
        (&["nope"], ErrorKind::ProgramNotFound, "No such file"),
        (
            &["/etc/passwd"],
            ErrorKind::ProgramNotExecutable,
            "Permission",
        ),
    ] {
        match client.spawn(job("bad", argv)).await.map(|j| j.pid) {
            Err(SandboxError::Refused { kind, text }) => {
                assert_eq!(kind, expected);
                assert!(text.contains(why), "{text}");
            }
            other => panic!("{other:?}"),
        }
    }
    let none = client.spawn(job("none", &[])).await.map(|j| j.pid);
    assert!(matches!(
        none,
        Err(SandboxError::Refused {
            kind: ErrorKind::Invalid,
            ..
        })
    ));
    // A script without an interpreter line runs as a shell would run it.
    assert_eq!(
        output(&client, "echo 'echo plain $1' > /tmp/s; chmod +x /tmp/s").await,
        ""
    );
    let plain = client
        .spawn(job("plain", &["/tmp/s", "arg"]))
        .await
        .expect("spawned")
        .wait(100)
        .await
        .expect("its end");
    assert_eq!(text(&plain.stdout), "plain arg\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_runs_with_requested_user_environment_and_directory() {
    let host = Host::new().await;
    let spec = SandboxSpec {
        env: vec!["A=sandbox".into(), "B=sandbox".into()],
        cwd: "/tmp".into(),
        hostname: "tidebox".into(),
        ..common::spec()
    };
    let (_, client) = host.sandbox_with("users", &spec).await;
    assert_eq!(
        output(&client, "echo $A $B $PWD $HOME $USER; id -u").await,
        "sandbox sandbox /tmp /root root\n0"
    );
    let ann = JobRequest {
        env: vec![b"A=job".to_vec()],
        cwd: Some(b"/home/ann".to_vec()),
        user: Some("ann".into()),
        ..script(
            "ann",
            "echo $A $B $PWD $HOME; id -u; id -g; id -G; touch made; stat -c %U made; echo again > /dev/stdout",
        )
    };
    let done = client
        .spawn(ann)
        .await
        .expect("spawned")
        .wait(1000)
        .await
        .expect("its end");
    let expected = "job sandbox /home/ann /home/ann\n1000\n100\n100 10\nann\nagain\n";
    assert_eq!(
        (text(&done.stdout), text(&done.stderr)),
        (expected.into(), String::new())
    );
    // A user may work in a directory that it cannot enter by itself. Init makes the user the owner
    // of the job's streams, but must leave `/dev/null` to root.
    let closed = JobRequest {
        cwd: Some(b"/root/closed".to_vec()),
        user: Some("ann".into()),
        ..script("closed", "test ! -O /dev/null && echo not mine")
    };
    exec(&client, "mkdir -m 700 /root/closed").await;
    let done = client
        .spawn(closed)
        .await
        .expect("spawned")
        .wait(1000)
        .await;
    assert_eq!(text(&done.expect("its end").stdout), "not mine\n");
    let nobody = JobRequest {
        user: Some("eve".into()),
        ..script("eve", "true")
    };
    assert!(matches!(
        client.spawn(nobody).await.map(|j| j.pid),
        Err(SandboxError::Refused { .. })
    ));
    assert_eq!(
        output(&client, "cat /etc/hostname; uname -n").await,
        "tidebox\ntidebox"
    );
    assert!(
        output(&client, "cat /etc/hosts")
            .await
            .contains("localhost tidebox")
    );
    // Init must not block on a user database that is a fifo.
    exec(
        &client,
        "rm /etc/passwd; python3 -c 'import os; os.mkfifo(\"/etc/passwd\")'",
    )
    .await;
    let done = client
        .spawn(job("trap", &["echo", "ok"]))
        .await
        .expect("spawned");
    assert_eq!(text(&done.wait(100).await.expect("its end").stdout), "ok\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn input_of_two_senders_arrives_once_or_is_refused() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("senders").await;
    let request = JobRequest {
        stdin: true,
        ..script("cat", "cat; echo end; sleep 1000")
    };
    let mut cat = client.spawn(request).await.expect("spawned");
    // Each step has an offset, the bytes, whether they end the input, and whether they are taken.
    let steps = [
        (0, "one ", false, true),
        (0, "two ", false, false),
        (0, "one more ", false, false),
        (4, "two ", true, true),
        (0, "one ", false, true),
        (4, "two ", true, true),
        (8, "late ", false, false),
    ];
    for (offset, data, close, is_taken) in steps {
        let sent = client.send_input("cat", offset, data.as_bytes(), close);
        match sent.await {
            Err(SandboxError::Refused { kind, .. }) if !is_taken => {
                assert_eq!(kind, ErrorKind::Invalid);
            }
            sent => assert!(is_taken && sent.is_ok(), "{data:?} at {offset}: {sent:?}"),
        }
    }
    assert_eq!(read_until(&mut cat, "end\n").await, "one two end\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_receives_all_input_up_to_its_end() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("input").await;
    let sum = client
        .spawn(JobRequest {
            stdin: true,
            ..job("sum", &["sha256sum"])
        })
        .await
        .expect("spawned");
    let data: Vec<u8> = (0..3_000_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let control = sum.control.clone();
    let sender = tokio::spawn(async move {
        control.stdin(&data).await.expect("sent");
        control.close_stdin().await.expect("closed");
        data
    });
    let done = sum.wait(1000).await.expect("its end");
    let data = sender.await.expect("sent");
    let here = host.dir.path().join("data");
    std::fs::write(&here, data).expect("written");
    let out = std::process::Command::new("sha256sum")
        .arg(here)
        .output()
        .expect("runs");
    assert_eq!(text(&done.stdout)[..64], text(&out.stdout)[..64]);
    // A job that does not read its input can still be signalled.
    let deaf = client
        .spawn(JobRequest {
            stdin: true,
            ..job("deaf", &["sleep", "1000"])
        })
        .await
        .expect("spawned");
    let control = deaf.control.clone();
    let stuck = tokio::spawn(async move { control.stdin(&vec![0; 8 << 20]).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    deaf.control
        .signal(9, SignalScope::Process)
        .await
        .expect("signalled");
    assert_eq!(
        deaf.wait(10).await.expect("its end").status,
        ExitStatus::Signal(9)
    );
    stuck.abort();
    assert_eq!(output(&client, "cat; echo empty").await, "empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_out_of_time_ends_although_a_stopped_process_traces_it() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("traced").await;
    // 0x4206 is `PTRACE_SEIZE`. The tracer runs outside the job's session, which a timeout kills.
    let traced = JobRequest {
        timeout_ms: Some(2000),
        ..script(
            "traced",
            r#"setsid python3 -c '
import ctypes, os, signal, sys
assert ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), None, None) == 0
os.kill(os.getpid(), signal.SIGSTOP)' $$ >/dev/null 2>&1 &
sleep 1000"#,
        )
    };
    let job = client.spawn(traced).await.expect("spawned");
    let end = tokio::time::timeout(Duration::from_secs(60), job.wait(1000)).await;
    assert!(end.expect("it ends").expect("its end").timed_out);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_out_of_time_is_killed_with_its_session() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("timeouts").await;
    // Long enough for the shell to start on a busy machine.
    let timeout_ms = Some(3000);
    let slow = JobRequest {
        timeout_ms,
        ..script("slow", "echo begun; sleep 1000 & sleep 1000")
    };
    let done = client
        .spawn(slow)
        .await
        .expect("spawned")
        .wait(1000)
        .await
        .expect("its end");
    assert_eq!(
        (done.status, done.timed_out),
        (ExitStatus::Signal(15), true)
    );
    assert_eq!(text(&done.stdout), "begun\n");
    // A job that ignores SIGTERM gets SIGKILL.
    let deaf = JobRequest {
        timeout_ms,
        ..script(
            "deaf",
            "trap '' TERM; set -m; (while :; do sleep 1000; done) & while :; do sleep 1000; done",
        )
    };
    let done = client
        .spawn(deaf)
        .await
        .expect("spawned")
        .wait(1000)
        .await
        .expect("its end");
    assert_eq!((done.status, done.timed_out), (ExitStatus::Signal(9), true));
    eventually(&client, "[[ $(ps -e -o comm=) != *sleep* ]]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_on_terminal_can_be_resized_interrupted_and_reattached() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("terminal").await;
    let shell = JobRequest {
        tty: Some((81, 25)),
        stdin: true,
        env: vec![b"PS1=ready> ".to_vec()],
        ..job("shell", &["bash", "--norc", "--noprofile", "-i"])
    };
    let mut shell = client.spawn(shell).await.expect("spawned");
    read_until(&mut shell, "ready> ").await;
    let control = shell.control.clone();
    control
        .stdin(b"tty; stty size; echo $TERM\n")
        .await
        .expect("typed");
    let seen = read_until(&mut shell, "xterm-256color\r\n").await;
    assert!(
        seen.contains("/dev/pts/") && seen.contains("25 81"),
        "{seen}"
    );
    control.resize(132, 43).await.expect("resized");
    control.stdin(b"stty size\n").await.expect("typed");
    read_until(&mut shell, "43 132").await;
    // The interrupt character reaches the foreground process.
    control.stdin(b"sleep 1000\n").await.expect("typed");
    eventually(&client, "ps -e -o args= | while read -r a; do [ \"$a\" = 'sleep 1000' ] && exit 9; done; [ $? = 9 ]").await;
    control.stdin(b"\x03echo code $?\n").await.expect("typed");
    read_until(&mut shell, "code 130").await;
    // A terminal outlives its client, which can attach again.
    let pid = shell.pid;
    drop(shell);
    let mut again = client.attach("shell", 0, 0).await.expect("attached");
    assert_eq!((again.pid, again.new), (pid, false));
    read_until(&mut again, "code 130").await;
    again
        .control
        .stdin(b"echo still here\n")
        .await
        .expect("typed");
    read_until(&mut again, "still here\r\n").await;
    again.control.stdin(b"\n").await.expect("typed");
    // A shell that is taking the terminal back ignores an end of file, so repeat it.
    let control = again.control.clone();
    let ended = again.wait(1 << 20);
    tokio::pin!(ended);
    let mut tries = 0;
    let ended = loop {
        // This fails if the shell has ended meanwhile.
        let _ = control.close_stdin().await;
        tokio::select! {
            ended = &mut ended => break ended.expect("its end"),
            () = tokio::time::sleep(Duration::from_millis(200)) => tries += 1,
        }
        assert!(tries < 150, "the shell does not end at an end of file");
    };
    assert_eq!(ended.status, ExitStatus::Code(0));
    let mut plain = client
        .spawn(job("plain", &["sleep", "1000"]))
        .await
        .expect("spawned");
    plain.control.resize(1, 1).await.expect("sent");
    assert!(
        matches!(plain.events.recv().await, Some(JobEvent::Refused(_))),
        "it has no terminal"
    );
    let user = JobRequest {
        tty: Some((80, 24)),
        user: Some("ann".into()),
        ..script("ann", "echo hi > $(tty); stat -c %U $(tty)")
    };
    let done = client
        .spawn(user)
        .await
        .expect("spawned")
        .wait(1000)
        .await
        .expect("its end");
    assert_eq!(text(&done.stdout), "hi\r\nann\r\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_spawn_attaches_to_the_same_job() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("once").await;
    let request = script("turn-1", "echo ran >> /tmp/runs; cat /tmp/runs; exit 3");
    let first = client.spawn(request.clone()).await.expect("spawned");
    assert!(first.new);
    let first = first.wait(1000).await.expect("its end");
    for _ in 0..3 {
        let again = client.spawn(request.clone()).await.expect("attached");
        assert!(!again.new);
        assert_eq!(again.wait(1000).await.expect("its end"), first);
    }
    assert_eq!(output(&client, "cat /tmp/runs").await, "ran");
    let other = client.spawn(script("turn-1", "echo other")).await;
    assert!(matches!(
        other.map(|j| j.pid),
        Err(SandboxError::Refused {
            kind: ErrorKind::Conflict,
            ..
        })
    ));
    // Output starts at the requested offset, which must not be beyond the end.
    let rest = client
        .attach("turn-1", 2, 0)
        .await
        .expect("attached")
        .wait(1000)
        .await
        .expect("its end");
    assert_eq!(rest.stdout, b"n\n");
    let refused = format!("{:?}", client.attach("turn-1", 5, 0).await.err());
    assert!(refused.contains("beyond the job"), "{refused}");
    let listed = client.list().await.expect("a list");
    let entry = listed.iter().find(|j| j.job == "turn-1").expect("listed");
    assert_eq!(entry.status, Some(ExitStatus::Code(3)));
    client.forget("turn-1").await.expect("forgotten");
    client
        .forget("turn-1")
        .await
        .expect("forgetting twice is fine");
    assert!(matches!(
        client.attach("turn-1", 0, 0).await.map(|j| j.pid),
        Err(SandboxError::Refused {
            kind: ErrorKind::NotFound,
            ..
        })
    ));
    assert!(client.spawn(request).await.expect("spawned").new);
    assert!(
        client.spawn(script("a b", "true")).await.is_err(),
        "not a job id"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn background_process_outlives_its_job_and_never_blocks() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("background").await;
    // The background process keeps the job's output open and writes far more than a pipe holds.
    let noisy = "(for i in $(seq 1 200); do head -c 10000 /dev/zero; done; touch /tmp/wrote; sleep 1000) & echo started";
    let done = exec(&client, noisy).await;
    assert_eq!(done.status, ExitStatus::Code(0));
    assert!(text(&done.stdout).contains("started"));
    eventually(&client, "test -e /tmp/wrote").await;
    // Forgetting the job does not end it either.
    let holder = client
        .spawn(script(
            "holder",
            "(until [ -e /tmp/go ]; do sleep 0.05; done
              echo late && touch /tmp/alive; sleep 1000) & exit 0",
        ))
        .await;
    assert_eq!(
        holder
            .expect("spawned")
            .wait(100)
            .await
            .expect("its end")
            .stdout,
        b""
    );
    client.forget("holder").await.expect("forgotten");
    exec(&client, "touch /tmp/go").await;
    eventually(&client, "test -e /tmp/alive").await;
    // Orphans are reaped.
    eventually(
        &client,
        "ps -e -o stat= | while read -r s; do case $s in Z*) exit 9;; esac; done; [ $? != 9 ]",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_without_client_loses_only_its_oldest_output() {
    let host = Host::new().await;
    let (_, client) = host.sandbox("ring").await;
    let running = client
        .spawn(script("big", "seq 1 1000000; touch /tmp/done; sleep 0.1"))
        .await
        .expect("spawned");
    drop(running);
    eventually(&client, "test -e /tmp/done").await;
    let mut again = client.attach("big", 0, 0).await.expect("attached");
    let Some(JobEvent::Lost {
        stderr: false,
        from: 0,
        to,
    }) = again.events.recv().await
    else {
        panic!("the gap is reported")
    };
    let rest = again.wait(1 << 24).await.expect("its end");
    let whole: String = (1..=1_000_000).map(|n| format!("{n}\n")).collect();
    assert_eq!(
        text(&rest.stdout),
        whole[usize::try_from(to).expect("small")..]
    );
    assert!(rest.stdout.len() >= 512 * 1024);
    // Many jobs at once, each on its own connection.
    let all: Vec<_> = (0..64)
        .map(|n| {
            let client = client.clone();
            tokio::spawn(async move {
                let done = client
                    .spawn(script(
                        &format!("many-{n}"),
                        &format!("sleep 0.05; echo {n}"),
                    ))
                    .await?;
                done.wait(100).await
            })
        })
        .collect();
    for (n, one) in all.into_iter().enumerate() {
        assert_eq!(
            one.await.expect("joined").expect("its end").stdout,
            format!("{n}\n").into_bytes()
        );
    }
}
