"""A slow tool call in every API, with its provider's SDK. It runs inside a sandbox.

The first argument is the seconds for which each call streams, the second one the seconds of silence
after which a client gives up. Each API is also asked for one document.
"""

import json
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anthropic
import boto3
import botocore.config
import openai
from google import genai

from control import PATIENCE_SECONDS, build_prompt, count_generations, release

SECONDS, TIMEOUT = map(float, sys.argv[1:])
CALL = {"command": "ls"}
OPTIONS: dict[str, Any] = {"max_retries": 0, "timeout": TIMEOUT}
# Every client gets a key, so that none searches for credentials.
os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_BEARER_TOKEN_BEDROCK": "own"}
gpt = openai.OpenAI(api_key="own", **OPTIONS)
google = genai.Client(api_key="own", http_options={"timeout": int(TIMEOUT * 1000)})
aws = boto3.client(
    "bedrock-runtime",
    region_name="us-east-1",
    aws_access_key_id="unused",
    aws_secret_access_key="unused",
    config=botocore.config.Config(read_timeout=TIMEOUT, retries={"total_max_attempts": 1}),
)
CLAUDES = {
    "anthropic": anthropic.Anthropic(api_key="own", **OPTIONS),
    "vertex": anthropic.AnthropicVertex(region="r", project_id="p", access_token="own", **OPTIONS),
    "bedrock": anthropic.AnthropicBedrock(aws_region="us-east-1", **OPTIONS),
}


def ask_claude(model: str, plan: str) -> Any:
    messages, options = CLAUDES[model].messages, {"model": model, "max_tokens": 9}
    whole = messages.create(messages=build_prompt("tag=whole"), **options)
    assert "|whole|" in whole.content[0].text
    with messages.stream(messages=build_prompt(plan), **options) as stream:
        return stream.get_final_message().content[1].input


def ask_chat(model: str, plan: str) -> Any:
    with gpt.chat.completions.stream(model=model, messages=build_prompt(plan)) as stream:
        message = stream.get_final_completion().choices[0].message
    return json.loads(message.tool_calls[0].function.arguments)


def ask_responses(model: str, plan: str) -> Any:
    with gpt.responses.stream(model=model, input=f"PLAN {plan}") as stream:
        return json.loads(stream.get_final_response().output[1].arguments)


def ask_gemini(model: str, plan: str) -> Any:
    whole = google.models.generate_content(model=model, contents="PLAN tag=whole")
    assert "|whole|" in whole.parts[0].text
    chunks = list(google.models.generate_content_stream(model=model, contents=f"PLAN {plan}"))
    assert chunks[-1].candidates[0].finish_reason == "STOP"
    return chunks[1].function_calls[0].args


def ask_interactions(model: str, plan: str) -> Any:
    whole = google.interactions.create(model=model, input="PLAN tag=whole")
    assert "|whole|" in whole.steps[0].content[0].text
    events = google.interactions.create(model=model, input=f"PLAN {plan}", stream=True)
    deltas = [event.delta for event in events if event.event_type == "step.delta"]
    return json.loads("".join(delta.arguments for delta in deltas[1:]))


def ask_converse(model: str, plan: str) -> Any:
    def build(plan: str) -> Any:
        return {"modelId": model, "messages": [{"role": "user", "content": [{"text": plan}]}]}

    whole = aws.converse(**build("PLAN tag=whole"))
    assert "|whole|" in whole["output"]["message"]["content"][0]["text"]
    events = aws.converse_stream(**build(f"PLAN {plan}"))["stream"]
    deltas = [
        event["contentBlockDelta"]["delta"] for event in events if "contentBlockDelta" in event
    ]
    return json.loads("".join(delta["toolUse"]["input"] for delta in deltas[1:]))


CASES: dict[str, Callable[[str, str], Any]] = {name: ask_claude for name in CLAUDES} | {
    "chat": ask_chat,
    "responses": ask_responses,
    "gemini": ask_gemini,
    "interactions": ask_interactions,
    "converse": ask_converse,
}


def run_case(model: str) -> None:
    assert CASES[model](model, f"tag={model}&seconds={SECONDS}") == CALL, model
    assert count_generations(model) == 1, model


# A stream that stays open keeps dumps away. On a busy machine one may outlast the short timeout.
patient = gpt.with_options(timeout=PATIENCE_SECONDS)
first = patient.responses.create(model="first", input="PLAN tag=first&hold", stream=True)
with ThreadPoolExecutor(len(CASES)) as pool:
    list(pool.map(run_case, CASES))
release("first")
list(first)
counted = CLAUDES["vertex"].with_options(timeout=PATIENCE_SECONDS).messages
assert counted.count_tokens(model="count", messages=build_prompt("")).input_tokens == 7
