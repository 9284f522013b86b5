"""Draws episodes as graders and harnesses write them. An episode prints the same text whenever
nothing disturbs it, and its grader always ends with 0. `harnesses.py` plays the episodes."""

import random
import shlex
from typing import TypeVar

from outside_servers import MODEL_PORT, OUTSIDE_ADDRESS, OUTSIDE_PORT
from plans import Episode, Step, add_slack
from tricks import MIB, TRICKS

T = TypeVar("T")

# The tests sleep for one of these times. The longer tests still run when a host loses its lease.
TEST_TIMES_S = [1, 7]
BUILD_TIMES_S = [1, 2, 4]
DISK_BYTES = 256 * MIB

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


def choose(dice: random.Random, weights: dict[T, int]) -> T:
    return dice.choices(list(weights), list(weights.values()))[0]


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


def draw_side_work(dice: random.Random) -> tuple[list[Step], bool]:
    """Draws steps whose command outlives its call. Also tells whether they build a file."""
    seconds = dice.choice(BUILD_TIMES_S)
    # Each run of the build writes another text, so a reader notices a second run.
    build = f"sleep {seconds}; echo $SRANDOM >draft; mv draft built"
    start = Step("run", f"({build}) >/dev/null 2>&1 &")
    sleep = Step("sleep", seconds=add_slack(seconds))
    match choose(dice, {"none": 60, "sleep": 14, "poll": 14, "abandon": 6, "kill": 6}):
        case "sleep":
            return [start, sleep], True
        case "poll":
            return [start, Step("poll", "/root/built", seconds=3)], True
        case "abandon":
            return [Step("abandon", f"echo begun; {build}"), sleep], True
        case "kill":
            return [Step("kill", "sleep 600", seconds=seconds)], False
    return [], False


def draw_grader(dice: random.Random, tests: dict[str, str]) -> str:
    """`tests` has the expected output of each test."""
    seconds = dice.choice(TEST_TIMES_S)
    suite = "; ".join([f"for _ in 1 2; do sleep {seconds / 2}; done", *tests])
    grader = [
        "echo START >&2",
        f"said=$(timeout {add_slack(seconds)} bash -c {shlex.quote(suite)} | xargs)",
        f'[ "$said" = "{" ".join(tests.values())}" ]; echo "$said: reward $((! $?))"',
        "echo END >&2",
    ]
    if dice.random() < 0.3:
        grader.insert(0, f"exec > >({dice.choice(FILTERS)}) 2>&1")
    return "\n".join(grader)


def draw_episode(seed: int, may_have_network: bool) -> Episode:
    dice = random.Random(seed)
    server = choose(dice, {"none": 74, "shell": 12, "python": 12, "node": 2})
    has_network = may_have_network and server in ("python", "node")
    connects = dice.choice(["never", "anew", "kept"]) if has_network else "never"
    agent = dice.choice(list(AGENT_RETRIES)) if may_have_network and dice.random() < 0.12 else None
    origin = choose(dice, {"creation": 76, "fork": 12, "rollback": 12})
    first, second = dice.randrange(3, 99), dice.randrange(3, 99)
    setup = f"echo 'echo $(({first} + {second}))' >task.sh"
    scripts, tests = ["sed -i 's/+/*/' task.sh"], {"sh task.sh": str(first * second)}
    if server != "none":
        start, ask = script_server(server, connects, dice.choice(["", ">/dev/null 2>&1"]))
        scripts = [f"{scripts[0]}; {ask}"]
        tests[ask] = "3:42"
        # A fork or a rollback ends each connection, whatever the machines do.
        if origin == "creation" or connects == "kept":
            scripts.insert(0, f"{start}\n{ask}")
        else:
            setup += f"\n{start}\n{ask}"
    if agent:
        scripts = [shlex.join(["python3", "-Sc", AGENT, str(AGENT_RETRIES[agent]), *scripts])]
    steps = [Step("run", script) for script in scripts]
    limits: dict[str, float] = {"disk_bytes": DISK_BYTES}
    # A sandbox's own limits could end its server.
    trick = dice.choice(list(TRICKS)) if server == "none" and dice.random() < 0.15 else None
    if trick:
        steps.append(Step("run", TRICKS[trick].script))
        limits |= TRICKS[trick].limits
    side_work, builds = draw_side_work(dice)
    if builds:
        tests["ls built"] = "built"
    reads_input = dice.random() < 0.4
    if reads_input:
        tests['md5sum <$INPUT | grep -c "${INPUT##*/}"'] = "1"
    return Episode(
        origin=origin,
        setup=setup,
        steps=steps + side_work,
        grader=draw_grader(dice, tests),
        is_graded_in_fork=connects != "kept" and dice.random() < 0.08,
        limits_each_call=dice.random() < 0.5,
        recipe=dice.choice(["handle", "error", "description", "event"]),
        limits=limits,
        reads_input=reads_input,
        server=server,
        agent=agent,
        trick=trick,
        model_servers=[MODEL_SERVER] if agent else [],
        has_network=has_network or bool(agent),
        keeps_connection=connects == "kept",
    )
