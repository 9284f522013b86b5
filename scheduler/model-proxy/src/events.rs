//! Finds the part of a model's streamed answer that `delivery` may pass on before the commit.
//!
//! An agent runs a tool as soon as its call is complete in the stream, long before the stream ends.
//! So text passes at once, until the first event that is unknown or lets the agent act. That event
//! and all later ones wait.

use bytes::{Bytes, BytesMut};
use serde_json::Value;

use crate::api::ModelApi;

/// Splits the body of an answer into a part that passes at once, and the rest.
#[derive(Debug)]
pub struct EarlyText {
    api: ModelApi,
    /// The bytes held back: an incomplete event or, once `has_ended`, the whole rest.
    held: BytesMut,
    /// The early part is over: an event lets the agent act, or the body is no event stream.
    has_ended: bool,
}

impl EarlyText {
    /// Creates a splitter. Nothing passes early unless the body is a stream of server-sent events.
    pub fn new(api: ModelApi, is_event_stream: bool) -> Self {
        Self {
            api,
            held: BytesMut::new(),
            has_ended: !is_event_stream,
        }
    }

    /// Takes more of the body. Returns the part that may pass now.
    pub fn push(&mut self, data: &[u8]) -> Bytes {
        self.held.extend_from_slice(data);
        let mut end = 0;
        while !self.has_ended
            && let Some(len) = find_event_end(&self.held[end..])
        {
            if lets_agent_act(self.api, &self.held[end..end + len]) {
                self.has_ended = true;
            } else {
                end += len;
            }
        }
        self.held.split_to(end).freeze()
    }

    /// Returns whether the rest has to wait.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the bytes that were held back.
    pub fn finish(self) -> Bytes {
        self.held.freeze()
    }
}

/// Returns the length of the first event, with the empty line that ends it.
fn find_event_end(stream: &[u8]) -> Option<usize> {
    let ends: [&[u8]; 3] = [b"\n\n", b"\r\n\r\n", b"\r\r"];
    let find = |end: &&[u8]| {
        let at = stream.windows(end.len()).position(|part| part == *end);
        at.map(|at| at + end.len())
    };
    ends.iter().filter_map(find).min()
}

/// Returns true also for an unknown or unreadable event, so that it waits.
fn lets_agent_act(api: ModelApi, event: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(event) else {
        return true;
    };
    let data = text.lines().filter_map(|line| line.strip_prefix("data:"));
    let data: String = data.collect();
    if data.trim().is_empty() {
        // A comment, which keeps the connection alive.
        return false;
    }
    let Ok(data) = serde_json::from_str::<Value>(&data) else {
        return true;
    };
    !match api {
        ModelApi::AnthropicMessages => is_anthropic_text(&data),
        ModelApi::OpenAiChat => is_chat_text(&data),
        ModelApi::OpenAiResponses => is_responses_text(&data),
        ModelApi::Gemini => is_gemini_text(&data),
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
        choice["finish_reason"].is_null()
            && delta["tool_calls"].is_null()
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
    use super::*;

    /// Sends a stream in parts of `size` bytes. Returns what passes early, and what is held.
    fn split(api: ModelApi, stream: &str, size: usize) -> (String, String) {
        let mut early = EarlyText::new(api, true);
        let parts = stream.as_bytes().chunks(size);
        let passed: Vec<u8> = parts.flat_map(|part| early.push(part)).collect();
        let held = early.finish().to_vec();
        let text = |bytes| String::from_utf8(bytes).expect("text");
        (text(passed), text(held))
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
        ];
        for (api, [first, second, acts]) in streams {
            for end in ["\n\n", "\r\n\r\n"] {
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
        let mut early = EarlyText::new(ModelApi::Gemini, false);
        assert!(early.push(b"data: {}\n\n").is_empty());
        assert!(early.has_ended());
    }
}
