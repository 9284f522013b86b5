//! Webhooks: their order, their retries over a restart, and their signatures.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tidepool_cluster_tests::clients::{ChildGuard, issue_loopback_certificate};
use tidepool_cluster_tests::network::{TestNetwork, run_in};
use tidepool_cluster_tests::{TestHost, run_command, wait_until};
use tidepool_proto::api::events::LoggedEvent;

use super::events::list_events;
use super::monitoring::list_conditions;
use super::operators::run;

const SECRET: &str = "whsec_YSBzZWNyZXQgb2YgdGhpcnR5LXR3byBieXRlcy4uLi4=";
/// Checks the signatures with another implementation of HMAC.
const VERIFY: &str = r#"
import base64, hmac, json, sys
key = base64.b64decode(sys.argv[1].removeprefix("whsec_"))
for post in json.loads(sys.argv[2]):
    signed = f"{post['webhook-id']}.{post['webhook-timestamp']}.{post['body']}".encode()
    expected = base64.b64encode(hmac.digest(key, signed, "sha256")).decode()
    assert post["webhook-signature"] == "v1," + expected, post
"#;

/// Ends TLS on a free port, which it prints, and passes each connection on to another port.
const END_TLS: &str = r#"
import asyncio, ssl, sys
async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()
async def relay(reader, writer):
    answers, requests = await asyncio.open_connection("127.0.0.1", sys.argv[3])
    await asyncio.gather(copy(reader, requests), copy(answers, writer))
async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*sys.argv[1:3])
    server = await asyncio.start_server(relay, "127.0.0.1", 0, ssl=tls)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()
asyncio.run(main())
"#;

/// A server that keeps the headers and the body of each request.
#[derive(Clone, Default)]
pub(crate) struct Receiver {
    posts: Arc<Mutex<Vec<Value>>>,
    is_broken: Arc<AtomicBool>,
    /// The status and the headers of all its responses, if it is not an ordinary receiver.
    refusal: Option<&'static str>,
}

impl Receiver {
    pub(crate) fn serve(&self, listener: TcpListener) {
        let own = self.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A daemon may be killed in the middle of a request.
                let _ = own.answer(stream);
            }
        });
    }

    fn answer(&self, stream: TcpStream) -> std::io::Result<()> {
        let (mut stream, mut post) = (BufReader::new(stream), json!({}));
        for line in stream.by_ref().lines().skip(1) {
            match line?.split_once(": ") {
                Some((name, value)) => post[name] = value.into(),
                None => break,
            }
        }
        let length = post["content-length"].as_str().and_then(|n| n.parse().ok());
        let mut body = vec![0; length.ok_or(std::io::ErrorKind::UnexpectedEof)?];
        stream.read_exact(&mut body)?;
        let status = if self.is_broken.load(SeqCst) {
            500
        } else {
            204
        };
        post["body"] = String::from_utf8(body).unwrap().into();
        post["status"] = status.into();
        self.posts.lock().unwrap().push(post);
        let status = self.refusal.map_or(format!("{status} X"), String::from);
        write!(
            stream.get_mut(),
            "HTTP/1.1 {status}\r\nconnection: close\r\n\r\n"
        )
    }

    pub(crate) fn list_accepted(&self) -> Vec<LoggedEvent> {
        let posts = self.posts.lock().unwrap();
        let accepted = posts.iter().filter(|post| post["status"] == 204);
        let parse = |post: &Value| serde_json::from_str(post["body"].as_str().unwrap()).unwrap();
        accepted.map(parse).collect()
    }
}

/// Returns a daemon's options for a webhook. Its secret goes to `dir`.
pub(crate) fn list_options(url: &str, dir: &Path) -> Vec<OsString> {
    let secret = dir.join("secret");
    std::fs::write(&secret, format!("{SECRET}\n")).unwrap();
    vec![
        "--webhook".into(),
        url.into(),
        "--webhook-secret".into(),
        secret.into(),
    ]
}

#[test]
fn broken_receiver_is_a_condition_and_gets_all_events_in_order_after_a_restart() {
    let (scratch, receiver) = (tempfile::tempdir().unwrap(), Receiver::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    receiver.serve(listener);
    let mut options = list_options(&format!("{origin}/hidden"), scratch.path());
    options.extend(["--webhook-kind", "sandbox"].map(OsString::from));
    let mut host = TestHost::with_options(options);
    receiver.is_broken.store(true, SeqCst);
    host.create("web");
    run(&host, "sandbox rm web --forget").json();
    wait_until("the status warns", || {
        list_conditions(&host).contains(&("webhook_failing".into(), origin.clone()))
    });
    assert!(!run(&host, "status").stdout.contains("hidden"));

    host.kill();
    std::fs::write(scratch.path().join("secret"), "whsec_c2hvcnQ=").unwrap();
    assert!(host.start_refused().contains("24 to 64 bytes"));
    list_options("", scratch.path());
    receiver.is_broken.store(false, SeqCst);
    host.start();
    wait_until("both events arrive", || receiver.list_accepted().len() >= 2);
    assert_eq!(
        receiver.list_accepted(),
        list_events(&host, "--kind sandbox")
    );
    let posts = receiver.posts.lock().unwrap().clone();
    let (last, tries) = posts.split_last().unwrap();
    assert!(tries.len() > 3 && last["webhook-id"] != tries[0]["webhook-id"]);
    assert!(
        tries
            .iter()
            .all(|post| post["webhook-id"] == tries[0]["webhook-id"])
    );
    run_command(
        "python3",
        &["-c", VERIFY, SECRET, &json!(posts).to_string()],
    );
}

#[test]
fn https_receiver_gets_events_only_once_its_certificate_is_trusted() {
    let (scratch, receiver) = (tempfile::tempdir().unwrap(), Receiver::default());
    let file = |name: &str| scratch.path().join(name).display().to_string();
    issue_loopback_certificate(&file("own.pem"), &file("own.key"));
    issue_loopback_certificate(&file("other.pem"), &file("other.key"));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let plain = listener.local_addr().unwrap().port().to_string();
    receiver.serve(listener);
    let mut tls = Command::new("python3");
    tls.args(["-c", END_TLS, &file("own.pem"), &file("own.key"), &plain]);
    let mut tls = ChildGuard(tls.stdout(Stdio::piped()).spawn().unwrap());
    let port = BufReader::new(tls.0.stdout.take().unwrap()).lines().next();
    let url = format!("https://127.0.0.1:{}", port.unwrap().unwrap());

    let mut host = TestHost::prepare();
    for option in list_options(&url, scratch.path()).chunks(2) {
        host.add_option(option[0].to_str().unwrap(), &option[1]);
    }
    host.add_option("--webhook-kind", "sandbox");
    host.env = vec![("SSL_CERT_FILE".into(), file("other.pem"))];
    host.start();
    host.import_small();
    host.create("web");
    let failing = host.wait_for_condition("webhook_failing");
    assert!(
        failing.message.contains("invalid peer certificate"),
        "{failing:?}"
    );
    assert!(receiver.posts.lock().unwrap().is_empty());

    host.stop();
    host.env = vec![("SSL_CERT_FILE".into(), file("own.pem"))];
    host.start();
    wait_until("the event arrives", || !receiver.list_accepted().is_empty());
    assert_eq!(receiver.list_accepted()[0].kind, "sandbox.created");
}

#[test]
fn webhooks_take_the_proxy_and_their_own_secrets_and_obey_their_receivers() {
    const OTHER: &str = "whsec_YW5vdGhlciBzZWNyZXQgb2YgZW5vdWdoIGJ5dGVz";
    let network = TestNetwork::new([1]);
    let netns = network.open(1).unwrap();
    let serve = |port: u16, refusal| {
        let receiver = Receiver {
            refusal,
            ..Receiver::default()
        };
        receiver.serve(run_in(&netns, || TcpListener::bind(("127.0.0.1", port))).unwrap());
        receiver
    };
    let (proxy, gone) = (serve(3128, None), serve(81, Some("410 Gone")));
    let busy = serve(82, Some("429 Later\r\nretry-after: 3000"));
    let broken = serve(83, Some("500 Broken"));
    let (scratch, url) = (tempfile::tempdir().unwrap(), "http://hooks.test/in");
    let mut host = TestHost::in_network(netns, list_options(url, scratch.path()));
    let secrets = format!("\u{feff}{OTHER}\r\n\r\n{SECRET} {url}\r\n{OTHER} {url}\r\n");
    std::fs::write(scratch.path().join("secret"), secrets).unwrap();
    for port in 81..=83 {
        host.add_option("--webhook", format!("http://127.0.0.1:{port}"));
    }
    host.env = vec![
        (
            "HTTP_PROXY".into(),
            "http://ann:secret@127.0.0.1:3128".into(),
        ),
        ("NO_PROXY".into(), "other.test".into()),
    ];
    host.start();
    run(
        &host,
        &format!("image import own {}", scratch.path().display()),
    )
    .json();
    let list_posts = |receiver: &Receiver| receiver.posts.lock().unwrap().clone();
    wait_until(
        "one receiver has an event, and three are conditions",
        || {
            let failing = list_conditions(&host)
                .into_iter()
                .filter(|(kind, _)| kind == "webhook_failing");
            failing.count() == 3 && !list_posts(&proxy).is_empty()
        },
    );
    assert!(list_posts(&broken).len() >= 3);
    assert_eq!((list_posts(&gone).len(), list_posts(&busy).len()), (1, 1));

    let verify = |post: &Value, secrets: &[&str]| {
        let signatures = Vec::from_iter(post["webhook-signature"].as_str().unwrap().split(' '));
        assert_eq!(signatures.len(), secrets.len());
        for (signature, secret) in signatures.into_iter().zip(secrets) {
            let mut single = post.clone();
            single["webhook-signature"] = signature.into();
            run_command(
                "python3",
                &["-c", VERIFY, secret, &json!([single]).to_string()],
            );
        }
    };
    verify(&list_posts(&gone)[0], &[OTHER]);
    verify(&list_posts(&proxy)[0], &[SECRET, OTHER]);
    assert_eq!(
        list_posts(&proxy)[0]["proxy-authorization"],
        "Basic YW5uOnNlY3JldA=="
    );
}
