"""Generates a context with its Dockerfile and `.dockerignore` from a seed."""

import io
import os
import random
import tarfile
from pathlib import Path

FILES = """a.txt b.log run.sh .env !x src/a.txt src/b.md src/deep/c.log src/deep/er/d.txt
    src-old/deep/a.txt doc/b.md doc/img/e.png""".split()
PATTERNS = r"""*.log **/*.log **.md **/deep src src/ /doc ./doc/img src/deep src/*/er src**
    src/**/d.txt src/** */b.md */*/* ?.txt [ab].* [^a].* [!a]* doc/../b.log ../a.txt .* \!x **/a.*
    src/deep/c.log doc/img/e.png #a.txt **e*.png src//b.md s**/a.txt""".split()
SOURCES = """. ./ kept kept/ kept/. kept/one /kept/sub kept/sub/../one ../kept/one kept/* k*/o?e
    kept/link kept/dirlink kept/dirlink/two s* *.txt [a-b].* */deep none* kept/*/two""".split()
WORDS = (
    r"""plain v1.2.3 a/b/c.tar.gz $A ${B} $C-x ${A:-dflt} ${N-$B} ${B:+set} ${C+"q"} ${A%.*}
    ${A%%.*} ${B#*/} ${B##*/} ${A#v?} ${A/./_} ${B//\//-} ${A/1*/$C} \$A a\\b '$A' "$B\"\d" $1x $$
    $TARGETARCH é ''""".split()
    + ['"two words"', r"a\ b"]
)
# Docker's daemon applies its umask of 022 to new directories, which BuildKit's own does not.
MODES = "600 0755 750 4711 +x u=rwX,go=rX g+w,o-r a-w go= g=u".split()
OWNERS = "ann ann:wheel 1001 7:8 root:staff 9:wheel".split()
PROGRAMS = ["[]", '["a", "$B c"]', "echo $A  'b'", "['not', 'json']", '["\\u00e9\\n"]', "[ -e x ]"]
# Each # becomes the number of the step.
TARGETS = "/out/ /out/#/ /new# rel# rel/#/ . ./ /via/ /via/#/ /via/../up#/ /tmp /deep/#/x/.".split()
CHANGES = [
    "mkdir -p d/e && echo # >d/e/f && ln d/e/f hard# && ln -s d soft#",
    "rm -rf d; mkdir -m 700 d; touch d/only#",
    "mv d moved#",
    "rm -rf /out/* /srv/real/*",
    "chmod -R g+w /out; chown -R 5:6 /out",
    "echo $((1 + 2)) '((' >sum#",
    "id >id#",
]
MOUNTS = [
    "target=@",
    "type=bind,source=kept/one,dst=@",
    "src=kept/dirlink,target=@,rw",
    "from=tiny,source=/home,target=@",
    "type=tmpfs,target=@",
    "type=cache,id=SEED,target=@,sharing=locked",
    "type=cache,id=SEED-own,target=@,uid=1001,gid=3,mode=0770",
    "type=secret,id=key,target=@",
    "type=secret,id=key,target=@,uid=1001,mode=0440,required",
    "type=secret,id=key,env=KEY",
    "type=secret,id=absent,target=@",
    "type=secret,id=absent,env=KEY",
]


class Generator:
    def __init__(self, seed: int) -> None:
        self.seed, self.random = seed, random.Random(seed)
        self.pick, self.stages = self.random.choice, 0

    def maybe(self, text: str, chance: float = 0.3) -> str:
        return text if self.random.random() < chance else ""

    def pick_some(self, choices: list[str], most: int) -> list[str]:
        return self.random.sample(choices, self.random.randint(1, most))

    def write_context(self, root: Path) -> None:
        for name in [*FILES, "kept/one", "kept/sub/two", "kept/sub/three.md"]:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).parent.chmod(self.pick([0o755, 0o775, 0o711]))
            (root / name).write_text(f"{name} {self.seed}")
            (root / name).chmod(self.pick([0o644, 0o640, 0o755]))
        (root / "kept/link").symlink_to("one")
        (root / "kept/dirlink").symlink_to("sub")
        os.link(root / "kept/sub/two", root / "kept/sub/twin")
        with tarfile.open(root / "pack", self.pick(["w", "w:gz", "w:bz2"])) as tar:
            for name in self.pick_some(["./", "packed/", "/abs/file", "./top", "tmp/in"], 4):
                member = tarfile.TarInfo(name)
                member.type = tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE
                member.uid, member.gid, member.mode, member.mtime = 3, 4, 0o751, 1
                tar.addfile(member, io.BytesIO())
        rules = [self.maybe("!") + rule + self.maybe(" ") for rule in self.pick_some(PATTERNS, 6)]
        rules = [self.maybe("*", 0.15), *rules, "!kept/**", "!pack"]
        (root / ".dockerignore").write_text(self.pick(["\n", "\r\n"]).join(rules))
        (root / "Dockerfile").write_text(self.make_dockerfile())

    def make_args(self) -> dict[str, str]:
        names = self.pick_some(["A", "C", "HTTP_PROXY", "no_proxy"], 2)
        return {name: self.pick(["given.1.x", "$B", ""]) for name in names}

    def make_dockerfile(self) -> str:
        lines = ["ARG A=v1.2.3 B=a/b/c.tar.gz", "ARG BASE=tiny C=${A%.*}"]
        makers = [self.make_variable, self.make_setting, self.make_copy] * 3
        makers += [self.make_document, self.make_command, self.make_mount]
        for index in range(self.random.randint(1, 2)):
            self.stages = index
            base = self.pick(["tiny", "$BASE", *["s0"] * 3 * self.stages])
            lines += [f"FROM {base} as S{self.stages}", self.maybe("ARG A B TARGETARCH", 0.8)]
            for _ in range(self.random.randint(4, 10)):
                step = self.pick(makers)(str(len(lines)))
                if "<<" not in step:
                    step = step.replace(" ", self.pick([" ", "\t", " \\\n  # note\n "]), 1)
                lines.append(self.maybe("ONBUILD ", 0.05 * ("<<" not in step)) + step)
        return "\n".join([*lines, "COPY . /context", ""])

    def make_variable(self, number: str) -> str:
        names = self.pick_some(["A", "B", "C", f"V{number}", "HTTP_PROXY"], 2)
        pairs = " ".join(f"{name}={''.join(self.pick_some(WORDS, 2))}" for name in names)
        older = f"ENV {names[0]} {'  '.join(self.pick_some(WORDS, 3))}"
        return self.pick([f"ENV {pairs}", f"arg {pairs}", f"LABEL {pairs}", "ARG C", older])

    def make_setting(self, number: str) -> str:
        settings = [
            f"WORKDIR {self.pick(['/work', 'below/it', '..', '/via/in', '/w${C:+c}'])}",
            f"USER {self.pick([*OWNERS, 'root', '0'])}",
            f"CMD {self.pick(PROGRAMS)}",
            f"ENTRYPOINT {self.pick(PROGRAMS)}",
            f'SHELL ["env", "SHELLED={number}", "sh", "-c"]',
            self.pick(["VOLUME /volume", "EXPOSE 80/udp", "HEALTHCHECK --retries=2 CMD true"]),
        ]
        return self.pick(settings)

    def make_flags(self) -> str:
        owner = self.maybe(f"--chown={self.pick(OWNERS)} ")
        return owner + self.maybe(f"--chmod={self.pick(MODES)} ")

    def make_copy(self, number: str) -> str:
        flags, target = self.make_flags(), self.pick(TARGETS).replace("#", number)
        if self.maybe("archive", 0.2):
            return f"ADD {flags}{self.maybe('--unpack=false ', 0.1)}pack {target}"
        if self.stages and self.maybe("stage", 0.4):
            source = self.pick(["/tmp", "/via", "ou*", "etc/pass*"])
            return f"COPY --from={self.pick(['0', 's0'])} {flags}{source} /staged{number}/"
        flags += self.maybe(f"--exclude={self.pick(['*.txt', '**/*.md', 'sub', '*/deep'])} ", 0.2)
        paths = [*self.pick_some(SOURCES, 2 if target.endswith("/") else 1), target]
        return f"COPY {flags}" + self.pick([" ".join(paths), str(paths).replace("'", '"')])

    def make_document(self, number: str) -> str:
        marker = self.pick(["<<END", "<<-END", "<<'END'", '<<-"END"'])
        text = f"\t{' '.join(self.pick_some(WORDS, 5))}\n# no comment\n"
        target = self.pick([f"/note{number}", "/notes/"])
        script = f"{self.maybe('#!/bin/sh', 0.5)}\necho $0 $SHELLED >/tmp/script{number}\n"
        forms = [f"COPY {self.make_flags()}{marker} {target}\n{text}"] * 3
        forms += [f"RUN {marker}\n{script}", f"RUN : '((' && cat <<'END' >/tmp/n{number}\n{text}"]
        return self.pick(forms) + "END"

    def make_command(self, number: str) -> str:
        changes = "; ".join(self.pick_some(CHANGES, 3)).replace("#", number)
        # BuildKit adds variables for its own tracing.
        note = f"env | grep -v -e ^OTEL_ -e ^TRACE | sort >/tmp/env{number}"
        return f"RUN {note}; cd /tmp; {changes}; true"

    def make_mount(self, number: str) -> str:
        target = self.pick(["/mnt", "/made/for/it", "here", "/via/point"])
        mount = self.pick(MOUNTS).replace("@", target).replace("SEED", f"{self.seed}-{self.stages}")
        look = f"stat -c '%n %a %u:%g' {target}/*; cat {target}; echo ${{KEY-unset}}"
        look += f"; touch {target}/new{number} && echo writable"
        return f"RUN --mount={mount} ({look}) >/tmp/mount{number}; true"
