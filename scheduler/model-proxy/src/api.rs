//! Recognises the model APIs, and the requests for an agent's next step, each of which ends a turn.
//! `proxy` classifies requests with it.

use http::{Method, request};
use serde_json::Value;

use crate::meaning::{CallName, Meaning, MeaningHasher};
use crate::session::{LABEL_FIELDS, list_labels, list_session_marks};

/// Limit of a model's displayed name, in characters.
const MAX_MODEL_CHARS: usize = 80;
/// The only headers in the fingerprint of release 0.6.
const MEANINGFUL_HEADERS: [&str; 3] = ["anthropic-beta", "anthropic-version", "openai-beta"];
/// The ends of paths whose POSTs are known not to ask for a step.
const OTHER_ACTIONS: [&str; 21] = [
    "batchEmbedContents",
    "cachedContents",
    "cancel",
    "compact",
    "computeTokens",
    "conversations",
    "count-tokens",
    "count_tokens",
    "countTokens",
    "detokenize",
    "embedContent",
    "embeddings",
    "files",
    "generations",
    "input_tokens",
    "items",
    "moderations",
    "rerank",
    "speech",
    "tokenize",
    "transcriptions",
];

/// A model API that agents speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelApi {
    /// Also on Vertex and Azure.
    AnthropicMessages,
    OpenAiChat,
    OpenAiResponses,
    Gemini,
    GeminiInteractions,
    /// `InvokeModel` and `Converse`.
    Bedrock,
    /// The calls without a chat of vLLM, SGLang and llama.cpp, which also take token ids.
    Completions,
}

/// The kind of request that a request line stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// It asks for the next step.
    Step(ModelApi),
    /// It is known to ask for something else, such as a count of tokens or a list of models.
    Other,
    Unrecognized,
}

/// A request for the next step of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnRequest {
    pub api: ModelApi,
    pub model: String,
    /// Equal for a request and its repetition.
    pub meaning: Meaning,
    /// The narrower hashes under which release 0.6 and the first releases journaled answers. They
    /// never equal a `meaning`, so they find only those answers.
    pub earlier_meanings: Vec<Meaning>,
    pub name: CallName,
}

/// The parts of a request's head that tell it from other requests.
#[derive(Debug, Clone)]
pub(crate) struct RequestTarget {
    /// It begins with the name of the service.
    pub(crate) path: String,
    /// The parameters of the query but the key, and [`MEANINGFUL_HEADERS`].
    options: Vec<String>,
    session: Vec<String>,
}

impl RequestTarget {
    pub(crate) fn new(head: &request::Parts) -> Self {
        let query = head.uri.query().unwrap_or_default().split('&');
        let query = query.filter(|pair| !pair.is_empty() && !pair.starts_with("key="));
        let headers = MEANINGFUL_HEADERS.iter().flat_map(|name| {
            let values = head.headers.get_all(*name).iter();
            values.map(move |value| format!("{name}: {value:?}"))
        });
        Self {
            path: normalize_path(head.uri.path()),
            options: query.map(str::to_owned).chain(headers).collect(),
            session: list_session_marks(head),
        }
    }
}

fn normalize_path(path: &str) -> String {
    let path = path.trim_end_matches('/');
    path.replace("%3A", ":").replace("%3a", ":")
}

impl Endpoint {
    /// Also knows the paths that mean a step only at a model server.
    pub(crate) fn recognize_at_server(method: &Method, path: &str) -> Self {
        let generates = |end| normalize_path(path).ends_with(end);
        let generates = ["/completions", "/completion", "/generate"].map(generates);
        match Self::recognize(method, path) {
            Self::Unrecognized if generates.contains(&true) => Self::Step(ModelApi::Completions),
            known => known,
        }
    }

    pub(crate) fn recognize(method: &Method, path: &str) -> Self {
        let path = normalize_path(path);
        let action = path.rsplit(['/', ':']).next().unwrap_or_default();
        let model = find_model_in_path(&path).unwrap_or_default();
        // Vertex and Bedrock serve these under the same actions as text.
        let is_no_text = model == "count-tokens" || model.contains("embed");
        Self::Step(match action {
            _ if method != Method::POST || OTHER_ACTIONS.contains(&action) => return Self::Other,
            "messages" => ModelApi::AnthropicMessages,
            "completions" if path.ends_with("/chat/completions") => ModelApi::OpenAiChat,
            "responses" => ModelApi::OpenAiResponses,
            "generateContent" | "streamGenerateContent" => ModelApi::Gemini,
            "interactions" => ModelApi::GeminiInteractions,
            _ if is_no_text => return Self::Other,
            "rawPredict" | "streamRawPredict" if path.contains("/publishers/anthropic/") => {
                ModelApi::AnthropicMessages
            }
            "rawPredict" | "streamRawPredict" => ModelApi::OpenAiChat,
            "invoke" | "invoke-with-response-stream" | "converse" | "converse-stream"
                if path.contains("/model/") =>
            {
                ModelApi::Bedrock
            }
            _ => return Self::Unrecognized,
        })
    }
}

/// Finds MODEL in `.../MODEL:ACTION` of Google, `.../model/MODEL/ACTION` of Bedrock, and
/// `.../deployments/MODEL/...` of Azure.
fn find_model_in_path(path: &str) -> Option<&str> {
    if let Some((model, _)) = path.rsplit('/').next()?.split_once(':') {
        return Some(model);
    }
    let (_, rest) = (path.split_once("/model/")).or_else(|| path.split_once("/deployments/"))?;
    rest.split('/').next()
}

impl ModelApi {
    /// The fields in the fingerprint of the first releases.
    fn first_release_fields(self) -> &'static [&'static str] {
        match self {
            Self::AnthropicMessages => &["system", "messages", "tools"],
            Self::OpenAiChat => &["messages", "tools", "functions"],
            Self::OpenAiResponses => &["instructions", "input", "tools", "previous_response_id"],
            Self::Gemini => &[
                "systemInstruction",
                "system_instruction",
                "contents",
                "tools",
            ],
            // These releases journaled none of their answers, and no request has this field.
            Self::GeminiInteractions | Self::Bedrock | Self::Completions => &[""],
        }
    }

    /// Returns the agent's instructions to its model (the system prompt), as JSON text.
    fn read_instructions(self, body: &Value) -> String {
        let first_message = |list: &Value| match list[0]["role"].as_str() {
            Some("system" | "developer") => list[0].to_string(),
            _ => String::new(),
        };
        match self {
            Self::AnthropicMessages | Self::Bedrock => body["system"].to_string(),
            Self::OpenAiChat => first_message(&body["messages"]),
            Self::OpenAiResponses => {
                body["instructions"].to_string() + &first_message(&body["input"])
            }
            Self::Gemini | Self::GeminiInteractions => {
                body["systemInstruction"].to_string() + &body["system_instruction"].to_string()
            }
            Self::Completions => String::new(),
        }
    }
}

impl TurnRequest {
    /// Reads a request. Returns `None` if its instructions contain a text of `side_tasks`. These
    /// texts mark requests that are no turns, such as choosing a title.
    pub(crate) fn read(
        api: ModelApi,
        target: &RequestTarget,
        body: &Value,
        side_tasks: &[String],
    ) -> Option<Self> {
        let instructions = api.read_instructions(body);
        if side_tasks.iter().any(|task| instructions.contains(task)) {
            return None;
        }
        let in_path = find_model_in_path(&target.path);
        let model = body["model"].as_str().or(in_path).unwrap_or_default();
        let mut hasher = hash_request(target, body);
        let without_session = hasher.clone().finish();
        hasher.add("labels", &list_labels(body));
        hasher.add("session", &target.session.clone().into());
        Some(Self {
            api,
            model: model.chars().take(MAX_MODEL_CHARS).collect(),
            meaning: hasher.finish(),
            earlier_meanings: vec![
                without_session,
                hash_as_first_release(api, &target.path, body),
            ],
            name: hash_conversation(body).unwrap_or(without_session).into(),
        })
    }

    /// Describes a request that is too large to parse. Its retry must have the same bytes.
    pub(crate) fn of_bytes(api: ModelApi, target: &RequestTarget, body: &[u8]) -> Self {
        let mut hasher = MeaningHasher::new(&target.path);
        hasher.add_bytes(body);
        let name = hasher.clone().finish().into();
        hasher.add("session", &target.session.clone().into());
        Self {
            api,
            model: "a model".into(),
            meaning: hasher.finish(),
            earlier_meanings: Vec::new(),
            name,
        }
    }
}

/// Returns `None` for a request that has its conversation in an unknown field.
fn hash_conversation(body: &Value) -> Option<Meaning> {
    let fields = [
        "messages",
        "input",
        "contents",
        "prompt",
        "input_ids",
        "text",
    ];
    let field = fields.into_iter().find(|name| !body[name].is_null())?;
    let mut hasher = MeaningHasher::new("conversation");
    hasher.add(field, &body[field]);
    Some(hasher.finish())
}

fn hash_request(target: &RequestTarget, body: &Value) -> MeaningHasher {
    let mut hasher = MeaningHasher::new(&target.path);
    // The hash of the first releases has "stream" in this place.
    hasher.add("options", &target.options.clone().into());
    let counts = |(name, value): &(&String, &Value)| {
        let is_default = value.is_null() || *name == "stream" && **value == false;
        !is_default && !LABEL_FIELDS.contains(&name.as_str())
    };
    let fields = body.as_object().into_iter().flatten().filter(counts);
    hasher.add_fields(fields);
    hasher
}

fn hash_as_first_release(api: ModelApi, path: &str, body: &Value) -> Meaning {
    let model = match api {
        ModelApi::Gemini => find_model_in_path(path),
        _ => body["model"].as_str(),
    };
    let mut hasher = MeaningHasher::new(model.unwrap_or_default());
    let is_streamed = body["stream"] == true || path.ends_with(":streamGenerateContent");
    hasher.add("stream", &is_streamed.into());
    for field in api.first_release_fields() {
        hasher.add(field, &body[field]);
    }
    hasher.finish()
}

/// Counts the values of a JSON document without parsing it. The count may be too high.
pub(crate) fn count_values(json: &[u8]) -> usize {
    let (mut count, mut in_string) = (1, false);
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b'{' | b'[' | b',' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_for_a_step_are_recognized_wherever_they_are_deployed() {
        use ModelApi::*;
        let post = |path: &str| Endpoint::recognize(&Method::POST, path);
        let vertex = |end| format!("/v1/projects/p/locations/global/publishers/{end}");
        for (path, api) in [
            ("/v1/messages", AnthropicMessages),
            (
                &vertex("anthropic/models/c@1:rawPredict"),
                AnthropicMessages,
            ),
            (
                &vertex("anthropic/models/c:streamRawPredict"),
                AnthropicMessages,
            ),
            (&vertex("mistralai/models/m:rawPredict"), OpenAiChat),
            (&vertex("google/models/g%3AgenerateContent"), Gemini),
            ("/api/v1/chat/completions", OpenAiChat),
            ("/chat/completions/", OpenAiChat),
            ("/openai/deployments/d/chat/completions", OpenAiChat),
            ("/v1/responses", OpenAiResponses),
            ("/v1beta/models/gemini-3-pro:streamGenerateContent", Gemini),
            ("/v1beta/interactions", GeminiInteractions),
            ("/model/anthropic.c-v1:0/invoke", Bedrock),
            ("/model/arn%3Aaws%2Fc/invoke-with-response-stream", Bedrock),
            ("/model/c/converse-stream", Bedrock),
        ] {
            assert_eq!(post(path), Endpoint::Step(api), "{path}");
        }
        for other in [
            "/v1/messages/count_tokens",
            "/v1/embeddings",
            "/v1beta/models/gemini-3-pro:countTokens",
            &vertex("anthropic/models/count-tokens:rawPredict"),
            "/model/amazon.titan-embed-text-v2:0/invoke",
        ] {
            assert_eq!(post(other), Endpoint::Other, "{other}");
        }
        for unknown in ["/v1/completions", "/api/chat", "/chain/invoke", "/"] {
            assert_eq!(post(unknown), Endpoint::Unrecognized, "{unknown}");
        }
        let get = Endpoint::recognize(&Method::GET, "/v1/messages");
        assert_eq!(get, Endpoint::Other);
    }

    #[test]
    fn punctuation_in_texts_is_no_value() {
        assert_eq!(count_values(br#"{"a": [1, 2], "b": "\",{[,"}"#), 5);
    }

    fn read_at(path: &str, body: &Value) -> Option<TurnRequest> {
        let side_tasks = ["You are a title generator".to_owned()];
        let (head, ()) = http::Request::post(path).body(()).unwrap().into_parts();
        let target = RequestTarget::new(&head);
        TurnRequest::read(ModelApi::OpenAiChat, &target, body, &side_tasks)
    }

    fn read(body: &Value) -> Option<TurnRequest> {
        read_at("/openai/v1/chat/completions", body)
    }

    #[test]
    fn service_path_query_and_key_count() {
        let hash = |path| read_at(path, &json!({})).unwrap().meaning;
        let first = hash("/a/deployments/x?alt=sse");
        assert_ne!(first, hash("/a/deployments/x?key=1&alt=sse"));
        assert_ne!(first, hash("/b/deployments/x?alt=sse"));
        assert_ne!(first, hash("/a/deployments/y?alt=sse"));
        assert_ne!(first, hash("/a/deployments/x"));
    }

    #[test]
    fn repeated_request_has_the_same_meaning_whatever_else_changed() {
        let first = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]});
        let mut again = first.clone();
        again["stream"] = false.into();
        again["metadata"] = json!({"attempt": 2});
        again["messages"][0]["cache_control"] = json!({"type": "ephemeral"});
        assert_eq!(read(&first), read(&again));
        for (field, value) in [
            ("model", json!("n")),
            ("tools", json!([1])),
            ("stream", json!(true)),
            ("seed", json!(1)),
            ("metadata", json!({"session_id": "s"})),
            ("prompt_cache_key", json!("s")),
            ("conversation", json!("c")),
            ("field_of_next_year", json!(false)),
        ] {
            let mut other = first.clone();
            other[field] = value;
            let hash = |body| read(body).unwrap().meaning;
            assert_ne!(hash(&first), hash(&other), "{field}");
        }
    }

    #[test]
    fn earlier_fingerprints_ignore_the_key_and_the_name_ignores_options_too() {
        let body = json!({"messages": ["hi"]});
        let [first, second] = ["/?key=1", "/?key=2"].map(|path| read_at(path, &body).unwrap());
        assert_eq!(first.earlier_meanings, second.earlier_meanings);
        assert!(!first.earlier_meanings.contains(&first.meaning));
        let name = |body| read(&body).unwrap().name;
        assert_eq!(
            first.name,
            name(json!({"messages": ["hi"], "stream": true}))
        );
        assert_ne!(first.name, name(json!({"messages": ["ho"]})));
    }

    #[test]
    fn side_task_is_no_turn() {
        let message = json!({"role": "system", "content": "You are a title generator. Be short."});
        assert_eq!(read(&json!({"model": "m", "messages": [message]})), None);
    }
}
