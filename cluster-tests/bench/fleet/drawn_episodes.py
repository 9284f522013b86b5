"""Draws episodes as graders write them. An episode prints the same text whenever nothing disturbs
it, and its grader always ends with 0."""

import random
import shlex
from dataclasses import dataclass

from outside_servers import MODEL_PORT, OUTSIDE_ADDRESS, OUTSIDE_PORT

# The tests sleep for one of these times. The longer tests still run when a host loses its lease.
TEST_TIMES_S = [1, 7]
# Their time limit adds this slack for a freeze or a wait that does not mask.
SLACK_S = 8
WRITTEN_MIB = 48

# Each server counts its requests in memory. Its argument says how it asks the outside.
PYTHON_SERVER = f"""import socket, sys
listener, kept, count = socket.create_server(("127.0.0.1", 80)), None, 0
open("ready", "w").close()
while True:
    with listener.accept()[0] as asker:
        count, answer = count + 1, b"42"
        try:
            if sys.argv[1] != "never":
                kept = kept or socket.create_connection(("{OUTSIDE_ADDRESS}", {OUTSIDE_PORT}))
                kept.send(b"?")
                answer = kept.recv(2)
            if sys.argv[1] == "anew":
                kept = kept.close()
        except OSError:
            answer = b"lost"
        asker.send(b"%d:%s\\n" % (count, answer))"""
NODE_SERVER = f"""const net = require("net"), mode = process.argv[1];
let kept, count = 0;
net.createServer(asker => {{
  const reply = answer => asker.end(`${{++count}}:${{answer}}\\n`);
  if (mode == "never") return reply(42);
  kept ??= net.connect({OUTSIDE_PORT}, "{OUTSIDE_ADDRESS}").on("error", () => {{}});
  if (kept.destroyed) return reply("lost");
  kept.once("data", answer => {{
    if (mode == "anew") kept = void kept.destroy();
    reply(answer);
  }}).write("?");
}}).listen(80, "127.0.0.1", () => require("fs").writeFileSync("ready", ""));"""
SHELL_SERVER = "n=0; while read -r <&3; do echo $((++n)):42 >&4; done"
MODEL_SERVER = f"{OUTSIDE_ADDRESS}:{MODEL_PORT}"
# Its model tells it each step. Like many harnesses, it ends with 0 after a lost call.
AGENT = f"""import json, socket, subprocess, sys, time
def ask(messages):
    body = json.dumps({{"messages": messages}})
    head = f"POST /chat/completions HTTP/1.0\\r\\nContent-Length: {{len(body)}}\\r\\n\\r\\n"
    for _ in range(int(sys.argv[1]) + 1):
        try:
            with socket.create_connection(("{OUTSIDE_ADDRESS}", {MODEL_PORT})) as model:
                model.sendall((head + body).encode())
                if answer := model.makefile().read().partition("\\n\\n")[2]:
                    return answer
        except OSError:
            pass
        time.sleep(0.5)
    print("the model is lost")
    sys.exit()
for count in range(3, len(sys.argv) + 1):
    subprocess.run(["bash", "-c", ask(sys.argv[2:count]) + "\\nsleep .2"])"""
AGENT_RETRIES = {"with retries": 20, "without retries": 0}
FILTERS = [
    "tee log",
    "sed s/^/test:/",
    "python3 -c 'print(open(0).read(), end=\"\")'",
    'while read -r line; do echo "$(date +%C) $line"; done',
]


@dataclass(frozen=True)
class Episode:
    task: str
    """The content of `task.py`, which a step mends."""
    steps: list[str]
    grader: str
    server: str
    agent: str | None
    """The kind of the agent inside, which takes all steps in one command."""
    model_servers: list[str]
    has_network: bool
    keeps_connection: bool
    is_graded_in_fork: bool


def script_server(server: str, connects: str, streams: str) -> tuple[str, str]:
    """Returns a script that starts the server, and a script that prints its next answer."""
    if server == "shell":
        start = f"mkfifo in out; exec 3<>in 4<>out; ({SHELL_SERVER}) {streams} &"
        return start, "echo 1<>in; head -n 1 <>out"
    program = (
        ["python3", "-c", PYTHON_SERVER] if server == "python" else ["node", "-e", NODE_SERVER]
    )
    start = f"{shlex.join([*program, connects])} {streams} & until [ -e ready ]; do sleep .1; done"
    return start, "cat </dev/tcp/127.0.0.1/80"


def draw_episode(seed: int, may_have_network: bool) -> Episode:
    dice = random.Random(seed)
    [server] = dice.choices(["none", "shell", "python", "node"], [45, 20, 25, 10])
    has_network = may_have_network and server in ("python", "node")
    connects = dice.choice(["never", "anew", "kept"]) if has_network else "never"
    first, second = dice.randrange(3, 99), dice.randrange(3, 99)
    steps, tests = ["sed -i 's/+/*/' task.py"], ["python3 task.py"]
    expected = [str(first * second)]
    if server != "none":
        start, ask = script_server(server, connects, dice.choice(["", ">/dev/null 2>&1"]))
        steps = [f"{start}\n{ask}", f"{steps[0]}; {ask}"]
        tests.append(ask)
        expected.append("3:42")
    if dice.random() < 0.25:
        tests.append(f"head -c {WRITTEN_MIB}M /dev/zero >data; wc -c <data; rm data")
        expected.append(str(WRITTEN_MIB << 20))
    seconds = dice.choice(TEST_TIMES_S)
    suite = "; ".join([f"for _ in 1 2 3 4; do sleep {seconds / 4}; done", *tests])
    grader = [
        "echo START >&2",
        f"said=$(timeout {seconds + SLACK_S} bash -c {shlex.quote(suite)} | xargs)",
        f'[ "$said" = "{" ".join(expected)}" ]; echo "$said: reward $((! $?))"',
        "echo END >&2",
    ]
    if dice.random() < 0.3:
        grader.insert(0, f"exec > >({dice.choice(FILTERS)}) 2>&1")
    # A fork has no connection of its parent, whatever the machines do.
    is_graded_in_fork = connects != "kept" and dice.random() < 0.15
    agent = dice.choice(list(AGENT_RETRIES)) if may_have_network and dice.random() < 0.25 else None
    if agent:
        steps = [shlex.join(["python3", "-Sc", AGENT, str(AGENT_RETRIES[agent]), *steps])]
    return Episode(
        task=f"print({first} + {second})\n",
        steps=steps,
        grader="\n".join(grader),
        server=server,
        agent=agent,
        model_servers=[MODEL_SERVER] if agent else [],
        has_network=has_network or bool(agent),
        keeps_connection=connects == "kept",
        is_graded_in_fork=is_graded_in_fork,
    )
