"""Runs in a sandbox: reads streams as strictly as the clients of their servers do.

usage: python3 stream_readers.py URL PLAN SILENCE SERVER...
It prints the count and the digest of each server's events. `test_streams.py` has the servers.
"""

import hashlib
import json
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse

Reader = Callable[[HTTPResponse], Iterator[bytes]]


def split_stream(response: HTTPResponse, separator: bytes) -> Iterator[bytes]:
    rest = b""
    while piece := response.read1(1 << 20):
        *parts, rest = (rest + piece).split(separator)
        yield from parts
    if rest:
        yield rest


def read_as_sglang(response: HTTPResponse) -> Iterator[bytes]:
    """`bench_serving.py` of SGLang takes each line that is not blank for an event."""
    for line in filter(None, map(bytes.strip, split_stream(response, b"\n"))):
        yield line.removeprefix(b"data: ")


def read_as_vllm(response: HTTPResponse) -> Iterator[bytes]:
    """`endpoint_request_func.py` of vLLM cuts at blank lines, and skips comments."""
    for message in map(bytes.strip, split_stream(response, b"\n\n")):
        if message and not message.startswith(b":"):
            yield message.removeprefix(b"data: ")


def read_as_llama(response: HTTPResponse) -> Iterator[bytes]:
    """`tests/utils.py` of llama.cpp's server reads only the lines with data."""
    return (line[6:] for line in split_stream(response, b"\n") if line.startswith(b"data: "))


def read_lines(response: HTTPResponse) -> Iterator[bytes]:
    """It is stricter than `api_client.py` of vLLM, which skips empty parts."""
    return split_stream(response, b"\n")


def read_between_nuls(response: HTTPResponse) -> Iterator[bytes]:
    """The older `api_client.py` of vLLM."""
    return filter(None, split_stream(response, b"\0"))


def read_document(response: HTTPResponse) -> Iterator[bytes]:
    yield response.read()


# LiteLLM and OpenRouter have the framing of SGLang's chat, and clients that skip more.
READERS: dict[str, tuple[str, Reader]] = {
    "sglang-chat": ("/v1/chat/completions", read_as_sglang),
    "sglang-completions": ("/v1/completions", read_as_sglang),
    "sglang-generate": ("/generate", read_as_sglang),
    "vllm-chat": ("/v1/chat/completions", read_as_vllm),
    "vllm-completions": ("/v1/completions", read_as_vllm),
    "vllm-generate": ("/generate", read_lines),
    "old-vllm-generate": ("/generate", read_between_nuls),
    "llama-chat": ("/v1/chat/completions", read_as_llama),
    "llama-completion": ("/completion", read_as_llama),
    "document": ("/v1/completions", read_document),
}


def summarize_stream(server: str) -> str:
    url, plan, silence = sys.argv[1:4]
    path, read = READERS[server]
    body = json.dumps({"prompt": plan, "server": server, "stream": True}).encode()
    count, digest = 0, hashlib.sha256()
    try:
        with urllib.request.urlopen(f"{url}/llm{path}", body, float(silence)) as response:
            for event in read(response):
                parsed = None if event == b"[DONE]" else json.loads(event)
                count += 1
                digest.update(json.dumps(parsed).encode())
    except (OSError, ValueError) as error:
        return f"failed: {error!r}"
    return f"{count} {digest.hexdigest()}"


if __name__ == "__main__":
    with ThreadPoolExecutor(len(READERS)) as pool:
        servers = sys.argv[4:] or list(READERS)
        print(json.dumps(dict(zip(servers, pool.map(summarize_stream, servers), strict=True))))
