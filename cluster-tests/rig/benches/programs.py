"""Real servers that run in a sandbox of the image `programs`."""

from dataclasses import dataclass

from benches.api import Api


@dataclass(frozen=True)
class Program:
    start: str
    check: str
    """Succeeds if the program works."""


BROWSER = """
const { chromium } = require("/opt/js/node_modules/playwright-core");
const options = { executablePath: "/usr/bin/chromium", args: ["--disable-gpu", "--disable-quic"] };
chromium.launch(options).then(async (browser) => {
  const page = await browser.newPage();
  await page.setContent("<title>open</title>");
  const respond = async (_, response) => response.end(await page.title());
  require("http").createServer(respond).listen(8000, "127.0.0.1");
});
"""

PROGRAMS = {
    "postgres": Program("service postgresql start", "su postgres -c 'psql -c \"select 1\"'"),
    "vite": Program(
        """mkdir -p /workspace/app; cd /workspace/app; ln -s /opt/js/node_modules .
        echo '<script type=module src=/a.js></script>' >index.html; echo 'export {}' >a.js
        node node_modules/vite/bin/vite.js --host 127.0.0.1 >/root/log 2>&1 &""",
        "curl -sf 127.0.0.1:5173/a.js",
    ),
    "chromium": Program(
        f"node -e '{BROWSER}' >/root/log 2>&1 &", "curl -sf 127.0.0.1:8000 | grep open"
    ),
    # None of them runs in a turn.
    "sleepers": Program("for _ in {1..300}; do sleep 1d >/dev/null 2>&1 & done", "pgrep sleep"),
    "nothing": Program("true", "true"),
}


def start_program(api: Api, name: str, **options: object) -> None:
    program = PROGRAMS[name]
    wait = f"until {program.check}; do [ $SECONDS -lt 150 ] || exit 1; sleep 0.3; done"
    api.create(name, "programs", **options)
    api.exec(name, "bash", "-ec", f"{program.start}\n{wait}")
