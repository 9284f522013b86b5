"""An agent asks llama.cpp with a small real model, over a crash and a move."""

import json
import os
import subprocess
import urllib.request
from contextlib import suppress

import pytest
import tidepool

from conftest import BINARIES, ROOTS, long
from hosts import run_hosts
from launcher import wait_until
from outside import PRIVATE
from test_model_calls import crash, list_mask, list_turns

# The servers of `corpus.py` keep llama.cpp's usual port for all later tests.
PORT = 8090
SERVER = f"{PRIVATE}:{PORT}"
# Only its first call is repeated. Its last call sends token ids.
AGENT = """import json, sys, time, urllib.request
def ask(path, retries=0, **fields):
    body = json.dumps({"temperature": 0, "ignore_eos": True, **fields}).encode()
    try:
        return json.load(urllib.request.urlopen(sys.argv[1] + path, body))
    except OSError:
        assert retries
        time.sleep(0.5)
        return ask(path, retries - 1, **fields)
for retries, country in [(2, "France"), (0, "Italy")]:
    question = {"role": "user", "content": f"What is the capital of {country}?"}
    answer = ask("/v1/chat/completions", retries, messages=[question], max_tokens=200)
    print(json.dumps(answer["choices"][0]["message"]["content"]))
    time.sleep(0.2)
ids = ask("/tokenize", content="The capital of Spain is")["tokens"]
print(json.dumps(ask("/completion", prompt=ids, n_predict=20)["content"]))"""


@pytest.fixture
def count_generations(outside, tmp_path):
    directory, log = os.environ["TIDEPOOL_TEST_LLAMA"], tmp_path / "log"
    argv = [*outside.enter_servers(), f"{directory}/env/bin/llama-server", "--threads", "1"]
    argv += ["--model", f"{directory}/model.gguf", "--host", PRIVATE, "--port", str(PORT)]

    def is_ready():
        assert server.poll() is None, log.read_text()
        with suppress(OSError):
            return urllib.request.urlopen(f"http://{SERVER}/health", timeout=5).status == 200

    with log.open("w") as output, subprocess.Popen(argv, stdout=output, stderr=output) as server:
        try:
            wait_until("llama.cpp has loaded its model", is_ready)
            yield lambda: log.read_text().count("processing task")
        finally:
            server.kill()


@long
def test_each_step_is_generated_once_over_a_crash_and_a_move(outside, count_generations):
    with (
        run_hosts(BINARIES, outside, 2, ROOTS["lean"]) as [first, _],
        tidepool.Client(str(first.socket)) as client,
    ):
        first.cli(f"sandbox create a root --host host-0 --model-at {SERVER}")
        box = client.get("a")
        command = box.start(["python3", "-Sc", AGENT, f"http://{SERVER}"])
        wait_until("the request has its checkpoint", lambda: list_turns(first, box, "(request"))
        crash(first)
        assert not list_turns(first, box, "(answer"), "the crash has come too late"
        box.restore(force=True)
        wait_until("the second call is under way", lambda: count_generations() == 2)
        first.cli("sandbox move a host-1")
        result = command.wait()
        assert (result.code, list_mask(result)) == (0, []), result.error_text
        for line, city in zip(result.text.splitlines(), ["Paris", "Rome", "Madrid"], strict=True):
            assert city in json.loads(line)
        assert count_generations() == len(list_turns(first, box, "(answer")) == 3
