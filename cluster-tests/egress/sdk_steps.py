"""Runs in a sandbox: one step of a task of `tasks.py`, with a real SDK and its default settings."""

import asyncio
import importlib
import sys
from typing import Any

# The SDKs are installed only for the sandbox.
load: Any = importlib.import_module


def call_aws(task: str, step: str) -> None:
    def connect(service: str) -> Any:
        keys = {"aws_access_key_id": "id", "aws_secret_access_key": "key"}
        url = f"https://aws.good.test/aws/{task}"
        return load("boto3").client(service, "us-east-1", endpoint_url=url, **keys)

    if step == "create":
        connect("secretsmanager").create_secret(Name=task, SecretString="first")
    elif step == "upload":
        connect("s3").put_object(Bucket="reports", Key="report", Body=b"report")
    else:
        connect("secretsmanager").put_secret_value(SecretId=task, SecretString=step)


async def call_tool(task: str, title: str) -> None:
    async with load("mcp").Client(f"https://mcp.good.test/mcp/{task}") as client:
        result = await client.call_tool("create_ticket", {"title": title})
    assert result.content[0].text == title


def ask_model(task: str, step: str) -> None:
    client = load("openai").OpenAI(api_key="key", base_url=f"https://llm.good.test/llm/{task}/v1")
    if step == "batch":
        client.batches.create(
            input_file_id="file", endpoint="/v1/chat/completions", completion_window="24h"
        )
        return
    messages = [{"role": "user", "content": step}]
    chunks = client.chat.completions.create(model="small", messages=messages, stream=True)
    assert "".join(chunk.choices[0].delta.content for chunk in chunks) == "word " * 10


if __name__ == "__main__":
    client, task, step = sys.argv[1:]
    if client == "mcp":
        asyncio.run(call_tool(task, step))
    else:
        {"boto3": call_aws, "openai": ask_model}[client](task, step)
