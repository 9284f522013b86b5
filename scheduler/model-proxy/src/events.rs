//! Finds the part of a model's streamed answer that `delivery` may pass on before the commit.
//!
//! An agent runs a tool as soon as its call is complete in the stream, long before the stream ends.
//! So text and keep-alives pass at once, until the first event that is unknown or lets the agent
//! act. That event and all later ones wait.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use crate::api::ModelApi;
use crate::framing::{AwsFrame, Framing, read_event_data};

/// A longer event waits unread, so that parsing it delays no other sandbox.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Finds how much of a growing body may pass at once.
#[derive(Debug)]
pub(crate) struct EarlyText {
    api: ModelApi,
    framing: Framing,
    /// The length of the early part so far. It ends between two events.
    len: usize,
    /// The length of the body at the last scan.
    scanned: usize,
    /// The early part is over.
    has_ended: bool,
    /// The length of the early part up to the end of its first event that is no comment.
    opening_len: Option<usize>,
}

impl EarlyText {
    pub(crate) fn new(api: ModelApi, framing: Framing) -> Self {
        Self {
            api,
            framing,
            len: 0,
            scanned: 0,
            has_ended: false,
            opening_len: None,
        }
    }

    /// Takes the whole body so far.
    pub(crate) fn scan(&mut self, body: &[u8]) {
        while !self.has_ended {
            let (rest, searched) = (&body[self.len..], self.scanned.saturating_sub(self.len));
            let rest = &rest[..rest.len().min(MAX_EVENT_BYTES)];
            let Some(len) = self.framing.find_event_end(rest, searched) else {
                self.has_ended = rest.len() == MAX_EVENT_BYTES;
                break;
            };
            match self.classify_event(&rest[..len]) {
                Some(EventKind::Comment) => self.len += len,
                Some(EventKind::Text) => {
                    self.len += len;
                    self.opening_len.get_or_insert(self.len);
                }
                None => self.has_ended = true,
            }
        }
        self.scanned = body.len();
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the early part holds more than comments.
    pub(crate) fn has_events(&self) -> bool {
        self.opening_len.is_some()
    }

    /// Returns the length of the part that passes even if the answer is held whole. The Responses
    /// API has no keep-alive that Codex counts before its event `response.created`.
    pub(crate) fn count_opening(&self) -> usize {
        let is_needed = self.api == ModelApi::OpenAiResponses;
        self.opening_len.filter(|_| is_needed).unwrap_or(0)
    }

    /// Returns `None` if the event is unknown, is unreadable, or lets the agent act.
    fn classify_event(&self, event: &[u8]) -> Option<EventKind> {
        if self.framing == Framing::AwsEventStream {
            return is_bedrock_text(&AwsFrame::read(event)?)?.then_some(EventKind::Text);
        }
        let data = read_event_data(event)?;
        if data.trim().is_empty() {
            return Some(EventKind::Comment);
        }
        let data: Value = serde_json::from_str(&data).ok()?;
        let is_text = match self.api {
            _ if matches!(data["type"].as_str(), Some("ping" | "keepalive")) => true,
            ModelApi::AnthropicMessages | ModelApi::Bedrock => is_anthropic_text(&data),
            ModelApi::OpenAiChat => is_chat_text(&data),
            ModelApi::OpenAiResponses => is_responses_text(&data),
            ModelApi::Gemini => is_gemini_text(&data),
            ModelApi::GeminiInteractions => is_interactions_text(&data),
            ModelApi::Completions => false,
        };
        is_text.then_some(EventKind::Text)
    }
}

enum EventKind {
    Comment,
    Text,
}

/// `InvokeModel` wraps the model maker's own events in chunks. `Converse` has events of its own.
fn is_bedrock_text(frame: &AwsFrame) -> Option<bool> {
    let data: Value = serde_json::from_slice(frame.payload).ok()?;
    if frame.has_type("chunk") {
        let event = BASE64_STANDARD.decode(data["bytes"].as_str()?).ok()?;
        let event: Value = serde_json::from_slice(&event).ok()?;
        return Some(is_anthropic_text(&event));
    }
    let delta = &data["delta"];
    let has_text = delta["text"].is_string() || delta["reasoningContent"].is_object();
    Some(
        frame.has_type("messageStart")
            || frame.has_type("contentBlockStop")
            || frame.has_type("contentBlockDelta") && has_text,
    )
}

fn is_interactions_text(data: &Value) -> bool {
    match data["event_type"].as_str().unwrap_or_default() {
        "interaction.created" | "step.stop" => true,
        "interaction.status_update" => data["status"] == "in_progress",
        "step.start" => matches!(
            data["step"]["type"].as_str(),
            Some("model_output" | "thought")
        ),
        "step.delta" => matches!(
            data["delta"]["type"].as_str(),
            Some("text" | "text_annotation_delta" | "thought_summary" | "thought_signature")
        ),
        _ => false,
    }
}

fn is_anthropic_text(data: &Value) -> bool {
    match data["type"].as_str().unwrap_or_default() {
        "message_start" | "ping" | "content_block_stop" => true,
        "content_block_start" => matches!(
            data["content_block"]["type"].as_str(),
            Some("text" | "thinking" | "redacted_thinking")
        ),
        "content_block_delta" => matches!(
            data["delta"]["type"].as_str(),
            Some("text_delta" | "thinking_delta" | "signature_delta" | "citations_delta")
        ),
        _ => false,
    }
}

fn is_chat_text(data: &Value) -> bool {
    let Some(choices) = data["choices"].as_array() else {
        return false;
    };
    choices.iter().all(|choice| {
        let delta = &choice["delta"];
        // vLLM and LiteLLM send an empty list of calls beside text.
        let calls = &delta["tool_calls"];
        choice["finish_reason"].is_null()
            && choice["message"].is_null()
            && (calls.is_null() || calls.as_array().is_some_and(Vec::is_empty))
            && delta["function_call"].is_null()
    })
}

fn is_responses_text(data: &Value) -> bool {
    match data["type"].as_str().unwrap_or_default() {
        "response.created" | "response.in_progress" | "response.queued" => true,
        "response.output_item.added" | "response.output_item.done" => {
            matches!(data["item"]["type"].as_str(), Some("message" | "reasoning"))
        }
        kind => [
            "response.content_part.",
            "response.output_text.",
            "response.reasoning",
        ]
        .iter()
        .any(|text| kind.starts_with(text)),
    }
}

fn is_gemini_text(data: &Value) -> bool {
    let Some(candidates) = data["candidates"].as_array() else {
        return false;
    };
    let is_text = |part: &Value| part["text"].is_string() && part["functionCall"].is_null();
    candidates.iter().all(|candidate| {
        let parts = candidate["content"]["parts"].as_array();
        candidate["finishReason"].is_null() && parts.is_none_or(|parts| parts.iter().all(is_text))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::framing::encode_aws_frame;

    /// Sends a body in parts of `size` bytes. Returns the length of the part that passes early.
    fn scan(api: ModelApi, framing: Framing, body: &[u8], size: usize) -> usize {
        let mut early = EarlyText::new(api, framing);
        for end in (size..body.len()).step_by(size).chain([body.len()]) {
            early.scan(&body[..end]);
        }
        early.len()
    }

    /// Returns the events that pass early, and those that are held.
    fn split(api: ModelApi, stream: &str, size: usize) -> (String, String) {
        let len = scan(api, Framing::ServerSentEvents, stream.as_bytes(), size);
        (stream[..len].to_owned(), stream[len..].to_owned())
    }

    #[test]
    fn text_passes_and_everything_from_the_first_tool_call_on_waits() {
        let streams = [
            (
                ModelApi::AnthropicMessages,
                [
                    r#"{"type":"message_start","message":{}}"#,
                    r#"{"type":"content_block_delta","delta":{"type":"text_delta","text":"a"}}"#,
                    r#"{"type":"content_block_start","content_block":{"type":"tool_use"}}"#,
                ],
            ),
            (
                ModelApi::OpenAiChat,
                [
                    r#"{"choices":[{"delta":{"role":"assistant"}}]}"#,
                    r#"{"choices":[{"delta":{"content":"a"},"finish_reason":null}]}"#,
                    r#"{"choices":[{"delta":{"tool_calls":[{"index":0}]}}]}"#,
                ],
            ),
            (
                ModelApi::OpenAiResponses,
                [
                    r#"{"type":"response.created"}"#,
                    r#"{"type":"response.output_text.delta","delta":"a"}"#,
                    r#"{"type":"response.output_item.added","item":{"type":"function_call"}}"#,
                ],
            ),
            (
                ModelApi::Gemini,
                [
                    r#"{"candidates":[{"content":{"parts":[{"text":"a"}]}}]}"#,
                    r#"{"candidates":[{"content":{"parts":[{"text":"b"}]}}]}"#,
                    r#"{"candidates":[{"content":{"parts":[{"functionCall":{}}]}}]}"#,
                ],
            ),
            (
                ModelApi::OpenAiResponses,
                [
                    r#"{"type":"keepalive","sequence_number":3}"#,
                    r#"{"type":"response.reasoning_summary_text.delta"}"#,
                    r#"{"type":"response.output_item.added","item":{"type":"shell_call"}}"#,
                ],
            ),
            (
                ModelApi::OpenAiChat,
                [
                    r#"{"choices":[],"prompt_filter_results":[]}"#,
                    r#"{"choices":[{"delta":{"content":"a","tool_calls":[]}}]}"#,
                    r#"{"choices":[{"message":{"tool_calls":[{"index":0}]}}]}"#,
                ],
            ),
            (
                ModelApi::GeminiInteractions,
                [
                    r#"{"event_type":"step.start","step":{"type":"model_output"}}"#,
                    r#"{"event_type":"step.delta","delta":{"type":"text","text":"a"}}"#,
                    r#"{"event_type":"step.start","step":{"type":"function_call"}}"#,
                ],
            ),
        ];
        for (api, [first, second, acts]) in streams {
            for end in ["\n\n", "\r\n\r\n", "\r\r"] {
                let text = format!("data: {first}{end}: alive{end}event: x\ndata: {second}{end}");
                let rest = format!("data: {acts}{end}data: {first}{end}");
                for size in [1, 7, 10_000] {
                    let (passed, held) = split(api, &format!("{text}{rest}"), size);
                    assert_eq!(passed, text, "{api:?}");
                    assert_eq!(held, rest, "{api:?}");
                }
            }
        }
    }

    #[test]
    fn end_of_an_answer_and_unknown_events_wait() {
        for (api, event) in [
            (ModelApi::AnthropicMessages, r#"{"type":"message_delta"}"#),
            (ModelApi::AnthropicMessages, r#"{"type":"new_event"}"#),
            (
                ModelApi::OpenAiChat,
                r#"{"choices":[{"delta":{},"finish_reason":"stop"}]}"#,
            ),
            (ModelApi::OpenAiChat, "[DONE]"),
            (
                ModelApi::OpenAiResponses,
                r#"{"type":"response.completed"}"#,
            ),
            (
                ModelApi::Gemini,
                r#"{"candidates":[{"finishReason":"STOP"}]}"#,
            ),
        ] {
            let stream = format!("data: {event}\n\n");
            assert_eq!(split(api, &stream, 100), (String::new(), stream), "{api:?}");
        }
    }

    #[test]
    fn whole_document_waits() {
        assert_eq!(scan(ModelApi::Gemini, Framing::Json, b"data: {}\n\n", 1), 0);
    }

    #[test]
    fn bedrock_frames_pass_until_the_first_tool_call() {
        let frame = |kind, data: &str| encode_aws_frame(&[(":event-type", kind)], data.as_bytes());
        let chunk = |event: &str| {
            let data = format!(r#"{{"bytes":"{}"}}"#, BASE64_STANDARD.encode(event));
            frame("chunk", &data)
        };
        for (text, call) in [
            (
                chunk(r#"{"type":"content_block_delta","delta":{"type":"text_delta"}}"#),
                chunk(r#"{"type":"content_block_start","content_block":{"type":"tool_use"}}"#),
            ),
            (
                frame("contentBlockDelta", r#"{"delta":{"text":"a"}}"#),
                frame("contentBlockStart", r#"{"start":{"toolUse":{}}}"#),
            ),
        ] {
            let body = [&text[..], &text, &call, &text].concat();
            for size in [1, 7, 10_000] {
                let len = scan(ModelApi::Bedrock, Framing::AwsEventStream, &body, size);
                assert_eq!(len, 2 * text.len());
            }
        }
    }

    proptest! {
        #[test]
        fn early_part_of_any_bytes_does_not_depend_on_their_parts(
            body in "(\\x00|\\x10|\n|\r|:|data:|\\{\"type\":\"ping\"\\}|x){0,40}",
            size in 1..9usize,
        ) {
            for framing in [Framing::ServerSentEvents, Framing::AwsEventStream] {
                let scan = |size| scan(ModelApi::OpenAiChat, framing, body.as_bytes(), size);
                prop_assert_eq!(scan(size), scan(10_000));
            }
        }
    }
}
