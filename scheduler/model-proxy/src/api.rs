//! Recognises the model APIs, and the requests for an agent's next step, each of which ends a turn.
//! `proxy` classifies requests with it.

use http::Method;
use serde_json::Value;

use crate::meaning::{Meaning, MeaningHasher};

/// Limit of a model's displayed name, in characters.
const MAX_MODEL_CHARS: usize = 80;

/// A model API that agents speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelApi {
    AnthropicMessages,
    OpenAiChat,
    OpenAiResponses,
    Gemini,
}

/// A request for the next step of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnRequest {
    pub api: ModelApi,
    pub model: String,
    /// Equal for a request and its repetition.
    pub meaning: Meaning,
}

impl ModelApi {
    /// Recognises the API by the request line. None for token counts, lists of models and
    /// all other requests.
    pub fn recognize(method: &Method, path: &str) -> Option<Self> {
        let last = path.rsplit('/').next()?;
        match last {
            _ if method != Method::POST => None,
            "messages" => Some(Self::AnthropicMessages),
            "completions" if path.ends_with("/chat/completions") => Some(Self::OpenAiChat),
            "responses" => Some(Self::OpenAiResponses),
            _ if last.ends_with(":generateContent") || last.ends_with(":streamGenerateContent") => {
                Some(Self::Gemini)
            }
            _ => None,
        }
    }

    /// The fields that say what a request asks. Others may change when it is repeated.
    fn meaningful_fields(self) -> &'static [&'static str] {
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
        }
    }

    /// Returns the agent's instructions to its model (the system prompt), as JSON text.
    fn read_instructions(self, body: &Value) -> String {
        let first_message = |list: &Value| match list[0]["role"].as_str() {
            Some("system" | "developer") => list[0].to_string(),
            _ => String::new(),
        };
        match self {
            Self::AnthropicMessages => body["system"].to_string(),
            Self::OpenAiChat => first_message(&body["messages"]),
            Self::OpenAiResponses => {
                body["instructions"].to_string() + &first_message(&body["input"])
            }
            Self::Gemini => {
                body["systemInstruction"].to_string() + &body["system_instruction"].to_string()
            }
        }
    }
}

impl TurnRequest {
    /// Reads a request. Returns `None` if its body is not JSON, or if its instructions contain a
    /// text of `side_tasks`. These texts mark requests that are no turns, such as choosing a title.
    pub fn read(api: ModelApi, path: &str, body: &[u8], side_tasks: &[String]) -> Option<Self> {
        let body: Value = serde_json::from_slice(body).ok()?;
        let instructions = api.read_instructions(&body);
        if side_tasks.iter().any(|task| instructions.contains(task)) {
            return None;
        }
        let model = match api {
            // .../models/MODEL:generateContent
            ModelApi::Gemini => path.rsplit('/').next()?.split(':').next()?,
            _ => body["model"].as_str().unwrap_or_default(),
        };
        let mut hasher = MeaningHasher::new(model);
        // A streamed answer must not be replayed for a request that expects one document.
        let is_streamed = body["stream"] == true || path.ends_with(":streamGenerateContent");
        hasher.add("stream", &is_streamed.into());
        for field in api.meaningful_fields() {
            hasher.add(field, &body[field]);
        }
        Some(Self {
            api,
            model: model.chars().take(MAX_MODEL_CHARS).collect(),
            meaning: hasher.finish(),
        })
    }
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
    fn only_requests_for_text_are_recognized() {
        let post = |path| ModelApi::recognize(&Method::POST, path);
        assert_eq!(post("/v1/messages"), Some(ModelApi::AnthropicMessages));
        assert_eq!(post("/api/v1/chat/completions"), Some(ModelApi::OpenAiChat));
        assert_eq!(post("/v1/responses"), Some(ModelApi::OpenAiResponses));
        let gemini = "/v1beta/models/gemini-3-pro:streamGenerateContent";
        assert_eq!(post(gemini), Some(ModelApi::Gemini));
        for other in [
            "/v1/messages/count_tokens",
            "/v1/completions",
            "/v1/embeddings",
            "/v1beta/models/gemini-3-pro:countTokens",
            "/",
        ] {
            assert_eq!(post(other), None, "{other}");
        }
        assert_eq!(ModelApi::recognize(&Method::GET, "/v1/messages"), None);
    }

    #[test]
    fn punctuation_in_texts_is_no_value() {
        assert_eq!(count_values(br#"{"a": [1, 2], "b": "\",{[,"}"#), 5);
    }

    fn read(body: &Value) -> Option<TurnRequest> {
        let side_tasks = ["You are a title generator".to_owned()];
        let body = body.to_string();
        TurnRequest::read(ModelApi::OpenAiChat, "", body.as_bytes(), &side_tasks)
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
        ] {
            let mut other = first.clone();
            other[field] = value;
            assert_ne!(read(&first), read(&other), "{field}");
        }
    }

    #[test]
    fn side_task_is_no_turn() {
        let message = json!({"role": "system", "content": "You are a title generator. Be short."});
        assert_eq!(read(&json!({"model": "m", "messages": [message]})), None);
        let body = b"half a docu";
        assert_eq!(TurnRequest::read(ModelApi::OpenAiChat, "", body, &[]), None);
    }
}
