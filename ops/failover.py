"""Kills the host of an agent's task, and shows the time until another host answers. Called by ops/demo.

Three hosts form a cluster, each a daemon with a store node in a network namespace of its own. A task runs turn by turn
through one client that knows all three. In the middle of it, everything that belongs to the sandbox's host is
killed with SIGKILL. Nobody acts: the client's next command is answered from another host, and the task goes on.

Standard library only: it runs on a fresh machine.
"""

import argparse
import copy
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from demo import CACHE, ERRORS, Failure, Host, kill_sandbox, leftovers, size
from lib.launcher import read_log_end, unmount_below, wait_until

HOSTS = 3
# The steps from death to answer, with their colours in the picture.
STEPS = (("lease", "#c44536"), ("placement", "#e09f3e"), ("fetch", "#335c67"), ("restore", "#5b8e7d"), ("command", "#8cb369"))
# The width of the picture and the height of its bar, in pixels.
WIDTH, BAR = 960, 46


def kill_machine(host, *sandboxes):
    """SIGKILL to the daemon, its lease guard and the sandboxes."""
    host.kill()
    for entry in Path("/proc").iterdir():
        try:
            argv = (entry / "cmdline").read_bytes().split(b"\0") if entry.name.isdigit() else []
            if argv[1:3] == [b"lease-guard", os.fsencode(host.state)]:
                os.kill(int(entry.name), signal.SIGKILL)
        except OSError:
            pass  # it has ended
    for sandbox in sandboxes:
        kill_sandbox(sandbox)


def draw_time_line(steps, path):
    """Writes the time line as a picture."""
    total = sum(ms for _, ms in steps) or 1
    colours, x, parts = dict(STEPS), 20, []
    for i, (name, ms) in enumerate(steps):
        width = max(2, ms / total * (WIDTH - 40))
        parts.append(f'<rect x="{x:.0f}" y="40" width="{width:.0f}" height="{BAR}" fill="{colours[name]}"/>')
        parts.append(f'<rect x="{20 + i * 184}" y="106" width="12" height="12" fill="{colours[name]}"/>'
                     f'<text x="{38 + i * 184}" y="117">{name} {ms} ms</text>')
        x += width
    head = f"A host dies; {total} ms later its sandbox answers from another"
    path.write_text(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} 134" font-family="sans-serif" font-size="14">'
                    f'<rect width="100%" height="100%" fill="white"/><text x="20" y="26" font-size="17">{head}</text>'
                    + "".join(parts) + "</svg>\n")


class Network:
    """Network namespaces with a link to a common switch. Nothing reaches the machine's own network."""

    def __init__(self):
        self.names = []
        self.switch = self.add("sw")
        self.ip("-n", self.switch, "link", "add", "br0", "type", "bridge")
        self.ip("-n", self.switch, "link", "set", "br0", "up")

    @staticmethod
    def ip(*args):
        subprocess.run(["ip", *args], check=True)

    def add(self, name):
        name = f"tpdemo{os.getpid()}{name}"
        self.ip("netns", "add", name)
        self.names.append(name)
        return name

    def add_host(self, n):
        """Returns the address of a new host, and the command that starts its programs."""
        name, address = self.add(f"h{n}"), f"10.99.0.{n}"
        self.ip("-n", self.switch, "link", "add", f"p{n}", "type", "veth", "peer", "name", "eth0", "netns", name)
        self.ip("-n", self.switch, "link", "set", f"p{n}", "master", "br0", "up")
        self.ip("-n", name, "addr", "add", f"{address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            self.ip("-n", name, "link", "set", device, "up")
        return address, ["nsenter", f"--net=/run/netns/{name}"]

    def close(self):
        for name in self.names:
            subprocess.run(["ip", "netns", "del", name], check=False)


class Failover:
    def __init__(self, args):
        self.args = args
        self.out = sys.stderr if args.json else sys.stdout
        self.hosts, self.sandbox = [], None
        self.client, self.console, self.sandboxes = None, None, []
        self.network = Network()

    def say(self, text=""):
        print(text, file=self.out, flush=True)

    def add_host(self):
        n = len(self.hosts) + 1
        address, launcher = self.network.add_host(n)
        options = ["--listen", f"{address}:7440", "--host-name", f"host-{n}"]
        if self.hosts:
            options += ["--join", self.hosts[0].call_json("host", "invite")["token"]]
        state = Path(tempfile.mkdtemp(prefix="tpdemo-", dir=CACHE))
        host = Host(self.args.bin, state, options, launcher)
        self.hosts.append(host)
        host.start()

    def wait_for_replicas(self):
        def has_all_copies():
            return self.hosts[0].call_json("status")["store"]["copies"] >= HOSTS

        wait_until("the store has a copy on each host", has_all_copies)

    def run_turn(self, client, task, turn, directory):
        stdin = directory / turn["stdin"] if turn.get("stdin") else None
        flags = ["-i"] if stdin else ["-w", task["workdir"]]
        done = client.call_json("exec", *flags, "agent", "--", "bash", "-c", turn["cmd"], stdin=stdin)
        self.say(f"  turn {done['turn']['turn']:>2}  {' '.join(turn['cmd'].split())[:90]}")

    def run(self):
        self.say(f"starting {HOSTS} hosts")
        for _ in range(HOSTS):
            self.add_host()
        client = self.hosts[0]
        client.call_json("image", "import", "tasks", self.args.base, timeout=900)
        self.wait_for_replicas()
        # The agent's client knows all hosts; the first that answers is asked.
        self.client = client = copy.copy(client)
        client.env = {**client.env, "TIDEPOOL_HOSTS": ",".join(str(host.socket) for host in self.hosts)}
        directory = sorted(p for p in Path(self.args.tasks).iterdir() if (p / "task.json").exists())[0]
        task = json.loads((directory / "task.json").read_text())
        self.sandbox = client.call_json("sandbox", "create", "agent", task["base"])["id"]
        self.say(f"an agent works on {task['name']} on host-1")
        fatal = max(1, len(task["turns"]) // 2)
        for turn in task["turns"][:fatal]:
            self.run_turn(client, task, turn, directory)
        died_ms, began = time.time() * 1000, time.monotonic()
        kill_machine(self.hosts[0], self.sandbox)
        self.say("  host-1 is killed: its daemon, its store node, its sandboxes")
        self.run_turn(client, task, task["turns"][fatal], directory)
        total = round((time.monotonic() - began) * 1000)
        shown = client.call_json("sandbox", "show", "agent")
        steps = self.split_delay(shown["arrival"], died_ms, total)
        self.say(f"  answered from {shown['host']} after {total} ms: " + ", ".join(f"{name} {ms} ms" for name, ms in steps))
        self.say(f"  {size(shown['arrival']['fetched_bytes'])} fetched, back at turn {shown['arrival']['turn']}: nothing is lost")
        for turn in task["turns"][fatal + 1:]:
            self.run_turn(client, task, turn, directory)
        unpack = {"cmd": "tar -x --no-same-owner -C / -f -", "stdin": task["tests"]}
        self.run_turn(client, task, unpack, directory)
        self.run_turn(client, task, {"cmd": task["test_cmd"]}, directory)
        picture = Path(self.args.picture)
        draw_time_line(steps, picture)
        self.say(f"the task's own tests pass; the time line is in {picture}")
        return {"answer_ms": total, **{f"{name}_ms": ms for name, ms in steps}}

    def split_delay(self, arrival, died_ms, total):
        """The time from death to answer, step by step."""
        marks = [died_ms] + [arrival[f"{name}_ms"] for name in ("assigned", "began", "fetched", "restored")]
        steps = [max(0, round(b - a)) for a, b in zip(marks, marks[1:])]
        steps.append(max(0, total - sum(steps)))
        return [(name, ms) for (name, _), ms in zip(STEPS, steps)]

    def stay(self) -> None:
        """Keeps the cluster up with its console until Ctrl-C. Each line of input kills a host."""
        self.revive_hosts()
        self.client.call_json("fork", "agent", "--count", "3", "attempt")
        command = self.client.argv("console", "--quiet", "--listen", self.args.console)
        self.console = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=self.client.env)
        link = json.loads(self.console.stdout.readline() or "{}")
        if "url" not in link:
            raise Failure(f"the console does not start: {link}")
        self.say(f"\nthe console is at {link['url']}")
        self.say(f"for the command line: export TIDEPOOL_HOSTS={self.client.env['TIDEPOOL_HOSTS']} PATH={self.args.bin}:$PATH")
        while True:
            self.wait_for_enter("Enter kills the host of `agent`; Ctrl-C ends the demo")
            sandboxes = self.client.call_json("sandbox", "list")
            name = next((s.get("host") for s in sandboxes if s["name"] == "agent"), None) or "host-1"
            kill_machine(self.hosts[int(name.removeprefix("host-")) - 1], *(s["id"] for s in sandboxes if s.get("host") == name))
            self.wait_for_enter(f"{name} is killed; Enter starts it again")
            self.revive_hosts()

    def wait_for_enter(self, prompt: str) -> None:
        self.say(prompt)
        if not sys.stdin.readline():
            signal.pause()

    def revive_hosts(self) -> None:
        for host in self.hosts:
            if host.daemon is None or host.daemon.poll() is not None:
                host.start()
        self.wait_for_replicas()

    def close(self):
        """Removes sandbox, hosts and network. Dead hosts start first: the store needs a quorum."""
        if self.console:
            self.console.kill()
            self.console.wait()
        try:
            for host in self.hosts:
                if host.daemon is None or host.daemon.poll() is not None:
                    host.start()
            if self.sandbox:
                self.sandboxes = [sandbox["id"] for sandbox in self.hosts[0].call_json("sandbox", "list")]
            for sandbox in self.sandboxes:
                self.hosts[0].call("sandbox", "rm", "--forget", sandbox, timeout=120)
        except ERRORS as error:
            print(f"error: the sandbox could not be removed: {error}", file=sys.stderr)
        for host in self.hosts:
            host.stop()
        for sandbox in filter(None, {self.sandbox, *self.sandboxes}):
            kill_sandbox(sandbox)
        for host in self.hosts:
            unmount_below(host.state)
            shutil.rmtree(host.dumps, ignore_errors=True)
            shutil.rmtree(host.state, ignore_errors=True)
        self.network.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, help="where tidepool and tidepool-host are")
    parser.add_argument("--base", required=True, help="the root filesystem of the tasks")
    parser.add_argument("--tasks", required=True, help="what ops/tasks/prepare printed")
    parser.add_argument("--picture", default="failover.svg", help="where the time line is drawn")
    parser.add_argument("--console", metavar="HOST:PORT", help="stay up, with the web console at this address")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(130))
    before = leftovers()
    failover, result = Failover(args), None
    try:
        result = failover.run()
        if args.console:
            failover.stay()
    except KeyboardInterrupt:
        print("cleaning up", file=sys.stderr)
    except ERRORS as error:
        result = None
        logs = "\n".join(read_log_end(host.log) for host in failover.hosts)
        print(f"error: {error}\nthe ends of the daemons' logs:\n{logs}", file=sys.stderr)
    finally:
        failover.close()
    # Lease guards end a few seconds after the last sandbox.
    marks = [str(host.state) for host in failover.hosts] + [failover.sandbox or "-"] + failover.sandboxes
    for _ in range(60):
        left = [line for line in leftovers() - before if any(mark in line for mark in marks)]
        if not left:
            break
        time.sleep(0.25)
    if left:
        print("error: this was left behind:\n  " + "\n  ".join(left), file=sys.stderr)
    if args.json and result is not None:
        print(json.dumps(result, separators=(",", ":")))
    sys.exit(0 if result is not None and not left else 1)


if __name__ == "__main__":
    main()
