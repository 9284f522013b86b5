//! The script of the model: one shell command after the other, and a final text. `server.rs` asks
//! it for each step.
//!
//! The script keeps no state. The step is the number of tool calls in the conversation, so a
//! restored agent gets the step that follows its restored state.

use serde_json::Value;

use crate::api::{ModelApi, Step, ToolCall};

/// The commands that the agent is told to run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Script(Vec<String>);

/// The tools of known agents that run a shell command, and the argument that takes it.
const SHELL_TOOLS: [(&str, &str); 7] = [
    ("Bash", "command"),
    ("bash", "command"),
    ("run_shell_command", "command"),
    ("exec_command", "cmd"),
    ("shell_command", "command"),
    ("shell", "command"),
    ("execute_bash", "command"),
];

impl Script {
    /// Reads one command a line. Empty lines are left out. A line `mcp__SERVER__TOOL JSON` calls
    /// that tool instead of the shell.
    pub fn parse(text: &str) -> Self {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        Self(lines.map(str::to_owned).collect())
    }

    /// Returns the next step of a conversation.
    pub fn next_step(&self, api: ModelApi, request: &Value) -> Step {
        let number = api.count_tool_calls(request);
        let Some(command) = self.0.get(number) else {
            return Step::End;
        };
        let id = format!("call_{number}");
        if let Some((tool, arguments)) = parse_mcp_call(command) {
            let tool = tool.to_owned();
            return Step::Run(ToolCall {
                id,
                tool,
                arguments,
            });
        }
        let offered = api.list_tools(request);
        let tool = SHELL_TOOLS
            .iter()
            .find(|(name, _)| offered.iter().any(|tool| tool == name));
        let (tool, argument) = tool.copied().unwrap_or(SHELL_TOOLS[0]);
        let command = match tool {
            // This tool takes a list of arguments.
            "shell" => serde_json::json!(["bash", "-lc", command]),
            _ => command.as_str().into(),
        };
        let mut arguments = serde_json::json!({ argument: command });
        if tool.eq_ignore_ascii_case("bash") {
            // Some agents require a description.
            arguments["description"] = "next step".into();
        }
        Step::Run(ToolCall {
            id,
            tool: tool.to_owned(),
            arguments,
        })
    }
}

fn parse_mcp_call(line: &str) -> Option<(&str, Value)> {
    let (tool, arguments) = line.split_once(' ').filter(|_| line.starts_with("mcp__"))?;
    Some((tool, serde_json::from_str(arguments).ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn step_follows_from_the_conversation() {
        let script = Script::parse("echo 1\n\necho 2\n");
        let ask = |calls: usize| {
            let call = json!({"role": "assistant", "tool_calls": [{"id": "x"}]});
            let tools = json!([{"type": "function", "function": {"name": "bash"}}]);
            let request = json!({"messages": vec![call; calls], "tools": tools});
            script.next_step(ModelApi::OpenAiChat, &request)
        };
        let Step::Run(second) = ask(1) else {
            panic!("the script has two steps")
        };
        assert_eq!((&*second.id, &*second.tool), ("call_1", "bash"));
        assert_eq!(second.arguments["command"], "echo 2");
        assert_eq!(ask(2), Step::End);
    }
}
