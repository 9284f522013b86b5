"""Draws Compose projects whose services run `service_probe.sh`."""

import json
import random
import shutil
from pathlib import Path

from docker_engine import BASE

SIGNALS = ["TERM", "INT", "QUIT", "USR1"]
LIMITS = {"nofile": "n", "core": "c", "stack": "s", "memlock": "l"}


class Project:
    """`services` is in the order of the dependencies. The file has them in another order."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.random, self.directory, self.services = random.Random(seed), directory, {}
        self.names, self.images = ["absent"], {}
        (directory / "bound/inner").mkdir(parents=True)
        (directory / "bound/inner/file").write_text("bound\n")
        for name in "abcd"[: self.random.randint(2, 4)]:
            self.services[name] = self.draw_service(name, f"project-{seed}-{name}")
        shuffled = self.random.sample(list(self.services.items()), len(self.services))
        file = {
            "services": dict(shuffled),
            "volumes": {"report": {}, "shared": {}},
            "networks": {"default": {}, "back": {"internal": True}},
            "secrets": {"key": {"file": "bound/inner/file"}},
        }
        (directory / "compose.yaml").write_text(json.dumps(file, indent=1))

    def list_servers(self) -> list[str]:
        return [name for name, s in self.services.items() if s["environment"]["ROLE"] == "server"]

    def maybe(self, share: float = 0.35) -> bool:
        return self.random.random() < share

    def draw_service(self, name: str, image: str) -> dict:
        is_job = name != "a" and self.maybe(0.25)
        variables = {"NAME": name, "ROLE": "job" if is_job else "server", "FAILURES": 0}
        variables["CODE"] = 0 if is_job else self.random.choice([0, 3, 130])
        service = {"image": image, "build": {"context": name, "network": "none"}}
        service |= {"environment": variables, "volumes": ["report:/report"]}
        lines = [f"FROM {BASE}", "COPY probe /probe", "RUN mkdir -m 777 /report"]
        for draw in [self.draw_files, self.draw_process, self.draw_life, self.draw_order]:
            draw(service, lines)
        self.draw_names(name, service)
        self.images[image] = self.directory / name
        self.images[image].mkdir()
        shutil.copy(Path(__file__).with_name("service_probe.sh"), self.images[image] / "probe")
        (self.images[image] / "Dockerfile").write_text("\n".join(lines))
        return service

    def draw_files(self, service: dict, lines: list[str]) -> None:
        choose, name = self.random.choice, service["environment"]["NAME"]
        for path in ["/shared", "/data"]:
            if self.maybe(0.6):
                content = choose(["true", *[f"echo {name} >{path}/of-{name}"] * 3])
                owner = choose(["root", "ann:staff"])
                lines.append(f"RUN mkdir -m {choose([755, 775])} {path} && {content}")
                lines[-1] += f" && chown -R {owner} {path}"
        if self.maybe():
            lines.append("VOLUME /data")
        shared = ["shared:/shared", "shared:/shared:ro", "shared:/shared:nocopy"]
        binds = [["./bound:/bound", "./bound/inner:/bound:ro"], ["./bound/inner/file:/single"]]
        service["volumes"] += [choose(mounts) for mounts in [shared, *binds] if self.maybe(0.6)]
        if self.services and self.maybe(0.25):
            service["volumes_from"] = [choose(list(self.services))]
        if self.maybe(0.2):
            service["secrets"] = ["key"]
        sized = []
        if self.maybe():
            service["tmpfs"] = f"/scratch:size={choose([1, 8])}m,mode={choose([1777, 770])}"
            sized.append("/scratch")
        if self.maybe():
            service["shm_size"] = choose(["16m", "1gb"])
            sized.append("/dev/shm")
        service["environment"]["SIZED"] = " ".join(sized)

    def draw_process(self, service: dict, lines: list[str]) -> None:
        choose = self.random.choice
        in_image = [
            ['ENTRYPOINT ["/probe", "image"]', 'CMD ["of", "the image"]'],
            ['CMD ["/probe", "cmd"]'],
            ["CMD exec /probe shell $NAME"],
        ]
        start = choose(in_image)
        lines += start
        if self.maybe():
            service["entrypoint"] = choose([["/probe"], "/probe 'a b' $$NAME"])
            if self.maybe(0.5):
                service["command"] = choose([["x", ""], "y 'z z'"])
        elif self.maybe():
            service["command"] = "/probe command"
            if self.maybe(0.5):
                service["entrypoint"] = choose([[], [""], ""])
        settings = {
            "USER": ["ann", "1001", "ann:wheel", "4000:4000"],
            "WORKDIR": ["/srv", "/via", "/made/here"],
            "ENV": ["A=image NO_VALUE=image", "HOME=/srv", "PATH=/bin:/own"],
        }
        lines += [f"{key} {choose(values)}" for key, values in settings.items() if self.maybe()]
        if self.maybe():
            service["user"] = choose(["root", "ann", "1001:10", "4001", "0:staff"])
        if self.maybe():
            service["working_dir"] = choose(["/", "/home/ann", "/absent/too"])
        if self.maybe():
            service["environment"] |= {"A": choose(["", "two words", 1]), "NO_VALUE": None}
        if self.maybe():
            name = choose(list(LIMITS))
            values = {"nofile": [256, 1000], "stack": [1 << 20, 4 << 20]}.get(name, [0, 65536])
            service["ulimits"] = {name: choose([values[1], {"soft": values[0], "hard": values[1]}])}
            service["environment"]["LIMITS"] = LIMITS[name]

    def draw_life(self, service: dict, lines: list[str]) -> None:
        choose, variables = self.random.choice, service["environment"]
        is_job = variables["ROLE"] == "job"
        if self.maybe():
            policies = ["on-failure", "on-failure:5"] + ["always", "unless-stopped"] * (not is_job)
            service["restart"], variables["FAILURES"] = choose(policies), choose([0, 1, 2])
        if self.maybe():
            lines.append(f"STOPSIGNAL SIG{choose(SIGNALS)}")
        if self.maybe():
            service["stop_signal"] = f"SIG{choose(SIGNALS)}"
        if self.maybe(0.85):
            variables["TRAPS"] = " ".join(SIGNALS)
        else:
            service["stop_grace_period"] = "1s"
        if is_job or variables["FAILURES"] or self.maybe():
            return
        test = "test -e /report/$NAME.ready"
        if self.maybe():
            lines.append(f"HEALTHCHECK --interval=300ms --retries=300 CMD {test}")
            return
        early = {"interval": "1h", "start_period": "5m", "start_interval": "300ms"}
        times = choose([early, {"interval": "300ms", "retries": 300}])
        service["healthcheck"] = {"test": test.replace("$", "$$"), **times}

    def draw_order(self, service: dict, _: list[str]) -> None:
        """Each service waits for the service before it. Docker has no order for the others."""
        marks, service["depends_on"] = [], {}
        for name, other in self.services.items():
            if name != list(self.services)[-1] and self.maybe(0.6):
                continue
            condition, variables = "service_started", other["environment"]
            dockerfile = (self.directory / name / "Dockerfile").read_text()
            if variables["ROLE"] == "job" and not variables["FAILURES"]:
                condition = "service_completed_successfully"
            elif "healthcheck" in other or "HEALTHCHECK" in dockerfile:
                condition = "service_healthy"
            marks += [f"{name}.ready"] * (condition != "service_started")
            service["depends_on"][name] = {"condition": condition}
        service["environment"]["AFTER"] = " ".join(marks)

    def draw_names(self, name: str, service: dict) -> None:
        self.names.append(name)
        if self.maybe(0.1):
            service["network_mode"] = "none"
            return
        networks = self.random.choice([["default"], ["default"], ["back"], ["default", "back"]])
        service["networks"] = {network: {} for network in networks}
        if self.maybe():
            service["networks"][networks[-1]] = {"aliases": [f"alias-{name}"]}
            self.names.append(f"alias-{name}")
        if self.maybe():
            service["hostname"], service["environment"]["NAMED"] = f"host-{name}", "yes"
            self.names.append(f"host-{name}")
        if self.maybe(0.2):
            service["container_name"] = f"container-{name}"
            self.names.append(f"container-{name}")
        if self.maybe(0.2):
            service["extra_hosts"] = ["extra=127.0.0.1"]
            self.names.append("extra")
