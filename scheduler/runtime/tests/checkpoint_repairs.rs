//! State that CRIU alone cannot dump or restore.
//!
//! Each program in `programs/` builds such state, calls `checkpoint()`, and then checks it.

mod write_tracking;

use std::path::PathBuf;
use tidepool_runtime::{ExitStatus, InitClient, SandboxError, SandboxName};

use crate::common::{self, Host, KEY, eventually, exec, job, output, unique};

const PRELUDE: &str = include_str!("programs/prelude.py");

/// Starts a sandbox with a program, and waits until that has reached `checkpoint()`.
async fn start_program(host: &Host, program: &str) -> (SandboxName, InitClient) {
    let (name, client) = host.sandbox("repairs").await;
    let program = format!("{PRELUDE}\n{program}");
    let spawned = client.spawn(job("program", &["python3", "-c", &program]));
    spawned.await.expect("spawned");
    eventually(&client, "test -e /tmp/ready -o -s /tmp/failure").await;
    assert_eq!(output(&client, "cat /tmp/failure").await, "");
    (name, client)
}

/// Lets the program go on from `checkpoint()`. Its checks must pass.
async fn finish_program(client: &InitClient, instance: &str) {
    let program = client.attach("program", 0, 0).await.expect("attached");
    exec(client, "echo > /tmp/go").await;
    let status = program.wait(1 << 20).await.expect("its end").status;
    let failure = output(client, "cat /tmp/failure").await;
    assert_eq!(status, ExitStatus::Code(0), "in the {instance}: {failure}");
}

fn make_images_path(host: &Host) -> PathBuf {
    host.dir.path().join(unique("images").as_str())
}

/// Restores a sandbox beside the original, which goes on.
async fn fork(host: &Host, name: &SandboxName) -> (SandboxName, InitClient) {
    let (runtime, images, copy) = (&host.runtime, make_images_path(host), unique("fork"));
    runtime.pause(name).await.expect("paused");
    runtime.checkpoint(name, &images).await.expect("dumped");
    let layers = host.layers_with(
        &copy,
        &runtime.resources().layers(name).expect("layers").upper,
    );
    runtime.resume(name).await.expect("resumed");
    let restored = runtime
        .restore(&copy, &common::spec(), &layers, &images)
        .await;
    restored.expect("restored");
    let client = runtime.connect(&copy, &KEY).await.expect("connected");
    (copy, client)
}

/// The program's checks must pass in the dumped original, in a fork, and in a fork of that.
async fn check_over_forks(program: &str) {
    let host = Host::new().await;
    let (name, original) = start_program(&host, program).await;
    let (name, first) = fork(&host, &name).await;
    finish_program(&original, "original").await;
    let (_, second) = fork(&host, &name).await;
    finish_program(&first, "fork").await;
    finish_program(&second, "fork of the fork").await;
}

/// The dump must be refused for this reason, and the program's checks must pass afterwards.
async fn check_refusal(program: &str, expected: &str) {
    let host = Host::new().await;
    let (name, client) = start_program(&host, program).await;
    match host
        .runtime
        .checkpoint(&name, &make_images_path(&host))
        .await
    {
        Err(SandboxError::Dump { reason, .. }) => assert!(reason.contains(expected), "{reason}"),
        other => panic!("{other:?}"),
    }
    finish_program(&client, "original").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_directories_stay_removed_and_new_ones_stay() {
    check_over_forks(include_str!("programs/removed_dirs.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_keep_their_parents_sessions_and_groups() {
    check_over_forks(include_str!("programs/sessions.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn process_goes_on_without_its_main_thread() {
    check_over_forks(include_str!("programs/main_thread.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_threads_in_proc_stay_open() {
    check_over_forks(include_str!("programs/proc_files.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inner_tcp_connections_go_on_with_their_bytes() {
    check_over_forks(include_str!("programs/tcp_pairs.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_clients_wait_for_their_accept_in_order() {
    check_over_forks(include_str!("programs/tcp_clients.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_clients_wait_for_their_accept_in_order() {
    check_over_forks(include_str!("programs/unix_clients.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_socket_that_was_reset_has_its_bytes_and_then_ends() {
    let program = "
own, peer = socket.socketpair()
own.send(b'never read')
peer.send(b'last words')
peer.close()
checkpoint()
expect([own.recv(99), own.recv(99)], [b'last words', b''])
expect_error(32, own.send, b'more')";
    check_over_forks(program).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_and_linked_unix_sockets_answer_under_their_names() {
    check_over_forks(include_str!("programs/socket_files.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn child_with_both_ends_of_a_pair_still_talks_to_its_parent() {
    let program = "
kinds = [socket.SOCK_STREAM, socket.SOCK_SEQPACKET, socket.SOCK_DGRAM]
pairs = [socket.socketpair(type=kind)[::way] for kind in kinds for way in (1, -1)]
if os.fork() == 0:
    for _, far in pairs:
        far.send(far.recv(9).upper())
    os._exit(0)
for _, far in pairs:
    far.close()
checkpoint()
for near, _ in pairs:
    near.send(b'ping')
    expect(near.recv(9), b'PING')";
    check_over_forks(program).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn odd_paths_stay_watched_and_memory_files_keep_their_times() {
    check_over_forks(include_str!("programs/odd_paths.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_files_of_all_kinds_come_back_and_large_holes_stay_holes() {
    for hole_bytes in [10_000, 8 << 20] {
        let setting = format!("import os\nos.environ['HOLE_BYTES'] = '{hole_bytes}'\n");
        check_over_forks(&(setting + include_str!("programs/memory_files.py"))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_files_without_data_keep_owners_modes_and_times() {
    check_over_forks(include_str!("programs/empty_memory_files.py")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_dump_leaves_waiting_clients_connected() {
    // CRIU refuses a datagram socket with a half-written message.
    let program = "
corked = socket.socket(type=socket.SOCK_DGRAM)
corked.setsockopt(socket.IPPROTO_UDP, 1, 1)
server = listen_unix('/tmp/s')
client = connect_unix('/tmp/s')
client.send(b'question')
reader = threading.Thread(target=lambda: expect(client.recv(9), b'answer'))
reader.start()
checkpoint()
peer = server.accept()[0]
expect(peer.recv(9), b'question')
peer.send(b'answer')
reader.join()";
    check_refusal(program, "corked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn descriptor_on_its_way_to_an_accept_is_refused() {
    let program = "
server = listen_unix('/tmp/s')
client = connect_unix('/tmp/s')
socket.send_fds(client, [b'x'], [0])
checkpoint()
expect(len(socket.recv_fds(server.accept()[0], 1, 1)[1]), 1)";
    check_refusal(program, "has sent descriptors").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn urgent_tcp_data_is_refused() {
    let program = "
client, peer = connect_pair()
client.send(b'before!', socket.MSG_OOB)
client.send(b'after')
checkpoint()
expect(peer.recv(1, socket.MSG_OOB), b'!')
expect(read_exactly(peer, 11), b'beforeafter')";
    check_refusal(program, "urgent data").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proc_file_of_a_closed_descriptor_is_refused() {
    let program = "
os.dup2(0, 99)
info = open('/proc/self/fdinfo/99')
os.close(99)
checkpoint()";
    check_refusal(program, "fdinfo/99").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_in_transit_at_the_death_of_a_daemon_is_reset() {
    let program = r#"
import errno
client, peer = connect_pair()
with open('/tmp/note', 'w') as note:
    note.write('[{"pid": %d, "fd": %d}]' % (os.getpid(), client.fileno()))
checkpoint()
expect_error(errno.ECONNRESET, peer.recv, 1)"#;
    let host = Host::new().await;
    let (name, client) = start_program(&host, program).await;
    let note = output(&client, "cat /tmp/note").await;
    host.runtime.pause(&name).await.expect("paused");
    let bundle = host.dir.path().join("run/sandboxes").join(name.as_str());
    std::fs::write(bundle.join("tcp-in-transit.json"), note).expect("written");
    host.runtime.resume(&name).await.expect("resumed");
    finish_program(&client, "original").await;
}

#[tokio::test]
async fn removed_file_of_the_image_stays_one_file() {
    check_over_forks(include_str!("programs/removed_files.py")).await;
}
