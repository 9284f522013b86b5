//! The model proxy between a scripted model and an agent that reads its answers as raw bytes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use tidepool_model_proxy::{
    Answer, AnswerGate, EndOfTurn, Meaning, ModelProxy, ProxyError, ProxyLimits, ProxySettings,
    SentCalls, Services, TurnKeeper, TurnRequest, Upstream,
};
use tidepool_model_server::script::Script;
use tidepool_model_server::server::{Behavior, Break, ModelServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// How long a test waits for something that must not come.
const SILENCE_TIME: Duration = Duration::from_millis(300);

/// The senders that say that a turn is captured, and that it is committed.
type TurnSignals = (oneshot::Sender<()>, oneshot::Sender<()>);

/// Lets the test decide when a sandbox is captured and committed.
#[derive(Clone, Default)]
struct ManualKeeper {
    journal: Arc<Mutex<BTreeMap<Meaning, Answer>>>,
    turns: Arc<Mutex<Vec<TurnSignals>>>,
}

struct ManualGate {
    keeper: ManualKeeper,
    meaning: Meaning,
    captured: oneshot::Receiver<()>,
    committed: oneshot::Receiver<()>,
}

impl TurnKeeper for ManualKeeper {
    type Gate = ManualGate;

    async fn begin_boundary(
        &self,
        request: &TurnRequest,
        _: tidepool_model_proxy::Origin,
    ) -> Result<EndOfTurn<ManualGate>, ProxyError> {
        let journaled = self.journal.lock().get(&request.meaning).cloned();
        let (captured, committed) = (oneshot::channel(), oneshot::channel());
        if journaled.is_none() {
            self.turns.lock().push((captured.0, committed.0));
        }
        let gate = ManualGate {
            keeper: self.clone(),
            meaning: request.meaning,
            captured: captured.1,
            committed: committed.1,
        };
        Ok(EndOfTurn { gate, journaled })
    }

    fn count_unrecognized(&self, path: &str) {
        panic!("{path} is not recognised");
    }
}

impl AnswerGate for ManualGate {
    async fn wait_for_capture(&mut self) {
        unreachable!("no answer is held whole");
    }

    async fn wait_to_pass(&mut self) {
        let _ = (&mut self.captured).await;
    }

    fn mark_complete(&mut self) {}

    async fn release(&mut self, answer: Answer, _: Instant) -> Result<(), ProxyError> {
        self.keeper.journal.lock().insert(self.meaning, answer);
        let _ = (&mut self.committed).await;
        Ok(())
    }

    async fn finish(self, _: impl Future<Output = ()> + Send) {}

    async fn abandon(self, answer: impl Future<Output = Option<(Answer, Instant)>> + Send) {
        if let Some((answer, _)) = answer.await {
            self.keeper.journal.lock().insert(self.meaning, answer);
        }
    }
}

struct Rig {
    model: Arc<ModelServer>,
    keeper: ManualKeeper,
    proxy: SocketAddr,
}

impl Rig {
    async fn start(breaks: Vec<Option<Break>>) -> Self {
        Self::with_limits(breaks, ProxyLimits::default(), SentCalls::default()).await
    }

    async fn with_limits(
        breaks: Vec<Option<Break>>,
        limits: ProxyLimits,
        calls: SentCalls,
    ) -> Self {
        let model = ModelServer::new(Behavior {
            breaks,
            ..Behavior::new(Script::parse("echo 1"), Duration::ZERO..=Duration::ZERO)
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(model.clone().serve(listener));

        let keeper = ManualKeeper::default();
        let mut services = Services::default();
        services.set("anthropic", &url).unwrap();
        let settings = ProxySettings {
            named_services: Vec::new(),
            own_upstreams: Default::default(),
            upstream: Upstream::new(&Default::default()),
            services,
            check_use: None,
            side_tasks: &[],
            holds_answers_whole: false,
            limits,
            calls: calls.into(),
        };
        let proxy = ModelProxy::new(settings, keeper.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(proxy.serve(listener));
        Self {
            model,
            keeper,
            proxy: addr,
        }
    }

    /// Asks for the next step. The answer can be read from the returned connection.
    async fn ask(&self) -> Agent {
        let body = json!({
            "model": "m", "stream": true, "tools": [{"name": "Bash"}],
            "messages": [{"role": "user", "content": "count"}],
        });
        let body = body.to_string();
        let mut stream = TcpStream::connect(self.proxy).await.unwrap();
        let head = format!(
            "POST /anthropic/v1/messages HTTP/1.1\r\nhost: x\r\nx-api-key: s3cret\r\n\
             connection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        Agent {
            stream,
            received: Vec::new(),
        }
    }

    /// Waits for the next turn and reports it as captured. The returned sender reports its commit.
    async fn capture(&self) -> oneshot::Sender<()> {
        loop {
            let turn = self.keeper.turns.lock().pop();
            if let Some((captured, committed)) = turn {
                // The gate is gone if the model broke off before it answered.
                let _ = captured.send(());
                return committed;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

struct Agent {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Agent {
    /// Reads until `text` has come, or the connection ends. Returns everything so far.
    async fn read_to(&mut self, text: &str) -> String {
        let mut part = [0; 4096];
        loop {
            let received = String::from_utf8(self.received.clone()).unwrap();
            if received.contains(text) {
                return received;
            }
            match self.stream.read(&mut part).await {
                Ok(len @ 1..) => self.received.extend_from_slice(&part[..len]),
                _ => return received,
            }
        }
    }

    /// Returns whether nothing comes for a while.
    async fn gets_nothing(&mut self) -> bool {
        let mut part = [0; 1];
        let next = self.stream.peek(&mut part);
        tokio::time::timeout(SILENCE_TIME, next).await.is_err()
    }
}

#[tokio::test]
async fn answer_waits_for_the_capture_and_tool_calls_for_the_commit() {
    let rig = Rig::start(Vec::new()).await;
    let mut agent = rig.ask().await;
    assert!(
        agent.gets_nothing().await,
        "the sandbox is not captured yet"
    );
    let committed = rig.capture().await;
    let text = agent.read_to("Next step.").await;
    assert!(!text.contains("tool_use"), "{text}");
    let text = agent.read_to("\"content_block_stop\"}\n\n\r\n").await;
    assert!(!text.contains("tool_use"), "{text}");
    let text = agent.read_to("event: ping").await;
    assert!(
        text.contains("event: ping") && !text.contains("tool_use"),
        "{text}"
    );
    committed.send(()).unwrap();
    let all = agent.read_to("message_stop").await;
    assert!(all.contains("echo 1"), "{all}");
}

#[tokio::test]
async fn repeated_request_is_answered_from_the_journal() {
    let rig = Rig::start(Vec::new()).await;
    let mut agent = rig.ask().await;
    rig.capture().await.send(()).unwrap();
    let first = agent.read_to("message_stop").await;
    let again = rig.ask().await.read_to("message_stop").await;
    assert!(again.contains("tidepool-replayed: 1"), "{again}");
    let id = |answer: &str| {
        let id = answer.split("\"id\":\"").nth(1);
        id.map(|rest| rest[..12].to_owned())
    };
    assert_eq!(id(&again), id(&first));
    assert_eq!(rig.model.asked().len(), 1);
    let journal = format!("{:?}", rig.keeper.journal.lock());
    assert!(!journal.contains("s3cret"), "{journal}");
}

#[tokio::test]
async fn broken_connections_of_the_model_break_those_of_the_agent() {
    let breaks = [Break::BeforeAnswer, Break::AfterHead, Break::WithinBody].map(Some);
    let rig = Rig::start(breaks.to_vec()).await;
    for kind in breaks {
        let mut agent = rig.ask().await;
        let _ = rig.capture().await.send(());
        // HTTP's chunked encoding ends a complete answer with these bytes.
        let end = "0\r\n\r\n";
        let answer = agent.read_to(end).await;
        assert_eq!(
            answer.is_empty(),
            kind == Some(Break::BeforeAnswer),
            "{answer}"
        );
        assert!(!answer.contains("tool_use"), "{answer}");
        assert!(!answer.ends_with(end), "{answer}");
    }
    assert!(rig.keeper.journal.lock().is_empty());
    // The next one is whole.
    let mut agent = rig.ask().await;
    rig.capture().await.send(()).unwrap();
    assert!(agent.read_to("message_stop").await.contains("echo 1"));
}

#[tokio::test]
async fn response_that_its_client_abandons_before_the_first_byte_is_journaled() {
    let rig = Rig::start(Vec::new()).await;
    let agent = rig.ask().await;
    while rig.model.asked().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop(agent);
    while rig.keeper.journal.lock().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let again = rig.ask().await.read_to("message_stop").await;
    assert!(again.contains("echo 1"), "{again}");
    assert_eq!(rig.model.asked().len(), 1);
}

#[tokio::test]
async fn connection_beyond_the_limit_gets_a_status_that_names_it() {
    let limits = ProxyLimits {
        connections: 1,
        ..ProxyLimits::default()
    };
    let rig = Rig::with_limits(Vec::new(), limits, SentCalls::default()).await;
    let _first = rig.ask().await;
    let refused = rig.ask().await.read_to("close some").await;
    assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
    assert!(refused.contains("limit of 1 connections"), "{refused}");
}

#[tokio::test]
async fn idle_connection_expires_and_one_that_waits_for_its_response_does_not() {
    let limits = ProxyLimits {
        idle_time: Duration::from_secs(1),
        ..ProxyLimits::default()
    };
    let rig = Rig::with_limits(Vec::new(), limits, SentCalls::default()).await;
    let mut waiting = rig.ask().await;
    let committed = rig.capture().await;
    let mut idle = TcpStream::connect(rig.proxy).await.unwrap();
    let request = b"GET /anthropic/v1/models HTTP/1.1\r\nhost: x\r\n\r\n";
    idle.write_all(request).await.unwrap();
    let mut until_closed = String::new();
    idle.read_to_string(&mut until_closed).await.unwrap();
    assert!(until_closed.starts_with("HTTP/1.1 200"), "{until_closed}");
    committed.send(()).unwrap();
    assert!(waiting.read_to("message_stop").await.contains("echo 1"));
}

#[tokio::test]
async fn request_beyond_the_memory_limit_gets_a_status_that_names_it() {
    let calls = SentCalls::with_memory(1 << 20);
    let rig = Rig::with_limits(Vec::new(), ProxyLimits::default(), calls).await;
    let mut waiting = Vec::new();
    // Each turn counts as 128 KiB, and its bodies.
    for _ in 0..7 {
        waiting.push(rig.ask().await);
    }
    while rig.keeper.turns.lock().len() < 7 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let refused = rig.ask().await.read_to("have ended").await;
    assert!(refused.starts_with("HTTP/1.1 429"), "{refused}");
    assert!(refused.contains("limit of 1 MiB"), "{refused}");
}
