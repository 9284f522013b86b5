//! Reading requests and writing answers in the formats of four model APIs. `server.rs` and
//! `script.rs` use it.

use serde_json::{Value, json};

/// The model's text at the end of the script.
const FINAL_TEXT: &str = "The task is done.";
/// Its text before a tool call.
const THOUGHT: &str = "Next step.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelApi {
    AnthropicMessages,
    OpenAiChat,
    OpenAiResponses,
    Gemini,
}

/// A step of the script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Run(ToolCall),
    /// The task is done.
    End,
}

/// A call of the tool that runs shell commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ToolCall {
    /// Unique within the conversation.
    pub id: String,
    pub tool: String,
    pub arguments: Value,
}

/// Returns the items of a list, or nothing if there is no list.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl ModelApi {
    pub fn of_path(path: &str) -> Option<Self> {
        let last = path.rsplit('/').next()?;
        match last.rsplit(':').next()? {
            "messages" => Some(Self::AnthropicMessages),
            "completions" => Some(Self::OpenAiChat),
            "responses" => Some(Self::OpenAiResponses),
            "generateContent" | "streamGenerateContent" => Some(Self::Gemini),
            _ => None,
        }
    }

    /// Returns whether the answer is to come as a stream of events.
    pub fn wants_stream(self, path: &str, request: &Value) -> bool {
        match self {
            Self::Gemini => path.ends_with(":streamGenerateContent"),
            _ => request["stream"] == true,
        }
    }

    pub(crate) fn count_tool_calls(self, request: &Value) -> usize {
        let count = |list: &Value, is_call: fn(&Value) -> bool| {
            items(list).iter().filter(|item| is_call(item)).count()
        };
        match self {
            Self::AnthropicMessages => items(&request["messages"])
                .iter()
                .map(|message| count(&message["content"], |part| part["type"] == "tool_use"))
                .sum(),
            Self::OpenAiChat => items(&request["messages"])
                .iter()
                .map(|message| items(&message["tool_calls"]).len())
                .sum(),
            Self::OpenAiResponses => count(&request["input"], |i| i["type"] == "function_call"),
            Self::Gemini => items(&request["contents"])
                .iter()
                .map(|message| count(&message["parts"], |part| part["functionCall"].is_object()))
                .sum(),
        }
    }

    /// Lists the names of the tools that an agent offers.
    pub(crate) fn list_tools(self, request: &Value) -> Vec<String> {
        let tools = items(&request["tools"]).iter();
        let names: Vec<&Value> = match self {
            Self::AnthropicMessages | Self::OpenAiResponses => tools.map(|t| &t["name"]).collect(),
            Self::OpenAiChat => tools.map(|tool| &tool["function"]["name"]).collect(),
            Self::Gemini => tools
                .flat_map(|tool| items(&tool["functionDeclarations"]))
                .map(|function| &function["name"])
                .collect(),
        };
        let names = names.into_iter().filter_map(Value::as_str);
        names.map(str::to_owned).collect()
    }

    /// Returns the events of a streamed answer. `id` is unique among all answers.
    pub fn stream(self, id: &str, model: &str, step: &Step) -> Vec<String> {
        let events = match self {
            Self::AnthropicMessages => stream_anthropic(id, model, step),
            Self::OpenAiChat => stream_chat(id, model, step),
            Self::OpenAiResponses => stream_responses(id, model, step),
            Self::Gemini => vec![answer_gemini(id, model, step)],
        };
        let write = |event: &Value| match event["type"].as_str() {
            Some(name) => format!("event: {name}\ndata: {event}\n\n"),
            None => format!("data: {event}\n\n"),
        };
        let mut events: Vec<String> = events.iter().map(write).collect();
        if self == Self::OpenAiChat {
            events.push("data: [DONE]\n\n".into());
        }
        events
    }

    /// Returns an answer that is not streamed.
    pub fn answer(self, id: &str, model: &str, step: &Step) -> Value {
        match self {
            Self::AnthropicMessages => answer_anthropic(id, model, step),
            Self::OpenAiChat => answer_chat(id, model, step),
            Self::OpenAiResponses => answer_responses(id, model, &list_output(id, step)),
            Self::Gemini => answer_gemini(id, model, step),
        }
    }
}

fn split_step(step: &Step) -> (&'static str, Option<&ToolCall>) {
    match step {
        Step::Run(call) => (THOUGHT, Some(call)),
        Step::End => (FINAL_TEXT, None),
    }
}

fn answer_anthropic(id: &str, model: &str, step: &Step) -> Value {
    let (text, call) = split_step(step);
    let mut content = vec![json!({"type": "text", "text": text})];
    content.extend(call.map(|call| {
        json!({"type": "tool_use", "id": call.id, "name": call.tool, "input": call.arguments})
    }));
    json!({
        "id": format!("msg_{id}"), "type": "message", "role": "assistant", "model": model,
        "content": content, "stop_sequence": null,
        "stop_reason": if call.is_some() { "tool_use" } else { "end_turn" },
        "usage": {"input_tokens": 10, "output_tokens": 10},
    })
}

fn stream_anthropic(id: &str, model: &str, step: &Step) -> Vec<Value> {
    let mut message = answer_anthropic(id, model, step);
    let content = message["content"].take();
    let stop_reason = message["stop_reason"].take();
    message["content"] = json!([]);
    let mut events = vec![json!({"type": "message_start", "message": message})];
    for (index, block) in items(&content).iter().enumerate() {
        let (start, delta) = match block["type"].as_str() {
            Some("text") => (
                json!({"type": "text", "text": ""}),
                json!({"type": "text_delta", "text": block["text"]}),
            ),
            _ => {
                let mut start = block.clone();
                start["input"] = json!({});
                let arguments = block["input"].to_string();
                let delta = json!({"type": "input_json_delta", "partial_json": arguments});
                (start, delta)
            }
        };
        events.push(json!({"type": "content_block_start", "index": index, "content_block": start}));
        events.push(json!({"type": "content_block_delta", "index": index, "delta": delta}));
        events.push(json!({"type": "content_block_stop", "index": index}));
    }
    events.push(json!({
        "type": "message_delta", "usage": {"output_tokens": 10},
        "delta": {"stop_reason": stop_reason, "stop_sequence": null},
    }));
    events.push(json!({"type": "message_stop"}));
    events
}

fn describe_call(call: &ToolCall) -> Value {
    let function = json!({"name": call.tool, "arguments": call.arguments.to_string()});
    json!({"index": 0, "id": call.id, "type": "function", "function": function})
}

fn answer_chat(id: &str, model: &str, step: &Step) -> Value {
    let (text, call) = split_step(step);
    let mut message = json!({"role": "assistant", "content": text});
    if let Some(call) = call {
        message["tool_calls"] = json!([describe_call(call)]);
    }
    let reason = if call.is_some() { "tool_calls" } else { "stop" };
    json!({
        "id": format!("chatcmpl-{id}"), "object": "chat.completion", "created": 1, "model": model,
        "choices": [{"index": 0, "message": message, "finish_reason": reason}],
        "usage": {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20},
    })
}

fn stream_chat(id: &str, model: &str, step: &Step) -> Vec<Value> {
    let (text, call) = split_step(step);
    let chunk = |delta: Value, reason: Option<&str>| {
        json!({
            "id": format!("chatcmpl-{id}"), "object": "chat.completion.chunk", "created": 1,
            "model": model, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}],
        })
    };
    let mut events = vec![chunk(json!({"role": "assistant", "content": text}), None)];
    events.extend(call.map(|call| chunk(json!({"tool_calls": [describe_call(call)]}), None)));
    let reason = if call.is_some() { "tool_calls" } else { "stop" };
    events.push(chunk(json!({}), Some(reason)));
    events
}

/// Lists the items that the Responses API puts out.
fn list_output(id: &str, step: &Step) -> Vec<Value> {
    let (text, call) = split_step(step);
    let text = json!({"type": "output_text", "text": text, "annotations": []});
    let mut output = vec![json!({
        "type": "message", "id": format!("item_{id}"), "role": "assistant",
        "status": "completed", "content": [text],
    })];
    output.extend(call.map(|call| {
        json!({
            "type": "function_call", "id": format!("fc_{id}"), "status": "completed",
            "call_id": call.id, "name": call.tool, "arguments": call.arguments.to_string(),
        })
    }));
    output
}

fn answer_responses(id: &str, model: &str, output: &[Value]) -> Value {
    json!({
        "id": format!("resp_{id}"), "object": "response", "created_at": 1, "model": model,
        "status": "completed", "output": output, "error": null,
        "usage": {
            "input_tokens": 10, "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": 10, "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": 20,
        },
    })
}

fn stream_responses(id: &str, model: &str, step: &Step) -> Vec<Value> {
    let output = list_output(id, step);
    let mut begun = answer_responses(id, model, &[]);
    begun["status"] = "in_progress".into();
    let mut events = vec![json!({"type": "response.created", "response": begun})];
    for (index, item) in output.iter().enumerate() {
        let event = |kind: &str| json!({"type": kind, "output_index": index, "item": item});
        events.push(event("response.output_item.added"));
        if let Some(text) = item["content"][0]["text"].as_str() {
            events.push(json!({
                "type": "response.output_text.delta", "item_id": item["id"],
                "output_index": index, "content_index": 0, "delta": text,
            }));
        }
        events.push(event("response.output_item.done"));
    }
    let done = answer_responses(id, model, &output);
    events.push(json!({"type": "response.completed", "response": done}));
    for (number, event) in events.iter_mut().enumerate() {
        event["sequence_number"] = number.into();
    }
    events
}

fn answer_gemini(id: &str, model: &str, step: &Step) -> Value {
    let (text, call) = split_step(step);
    let mut parts = vec![json!({"text": text})];
    parts.extend(
        call.map(|call| json!({"functionCall": {"name": call.tool, "args": call.arguments}})),
    );
    json!({
        "candidates": [{
            "index": 0, "finishReason": "STOP", "content": {"role": "model", "parts": parts},
        }],
        "usageMetadata": {
            "promptTokenCount": 10, "candidatesTokenCount": 10, "totalTokenCount": 20,
        },
        "modelVersion": model, "responseId": id,
    })
}
