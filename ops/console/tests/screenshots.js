// Takes the manual's pictures of a real cluster: `tidepool-test-cluster ops/console/run screenshots`.

import {
  causeFault,
  exec,
  openPage,
  region,
  startBrowser,
  startConsole,
  tidepool,
} from "./support.js";

const IMAGES = "../../docs/images";
const SOCKETS = process.env.TIDEPOOL_TEST_SOCKETS.split(",");

const MODULE = `from decimal import Decimal


def parse_amount(text):
    return float(text)


def total(lines):
    """Adds up the amounts of an invoice."""
    result = 0
    for line in lines:
        name, amount = line.split(",")
        result += parse_amount(amount)
    return result
`;

const TESTS = `import unittest
from invoice import total


class Totals(unittest.TestCase):
    def test_cents(self):
        self.assertEqual(str(total(["tea,0.10", "milk,0.20"])), "0.30")

    def test_comma_in_name(self):
        self.assertEqual(total(["tea, green,2"]), 2)
`;

const SERVE = "python3 -m http.server 8000 >/dev/null 2>&1 &";
const FETCH =
  'python3 -c "import urllib.request as r; print(r.urlopen(\\"http://localhost:8000\\").status)"';
const EXACT =
  'sed -i \'s/float(text)/Decimal(text.strip())/; s/split(",")/rsplit(",", 1)/\' invoice.py';
const TASK = [
  "ls -la",
  `cat >invoice.py <<'EOF'\n${MODULE}EOF`,
  `cat >test_invoice.py <<'EOF'\n${TESTS}EOF`,
  "python3 -m unittest",
  "cat invoice.py",
  "grep -n float invoice.py",
  "mkdir data && seq -f 'item,%.2f' 60000 >data/orders.csv",
  "wc -l data/orders.csv",
  "head -3 data/orders.csv",
  "sort -r data/orders.csv | gzip >data/orders.gz",
  "echo __pycache__ >.gitignore",
  "du -sh data",
  EXACT,
  "python3 -m unittest",
  "echo 'Amounts are exact decimals.' >NOTES",
  "cat NOTES",
  "tar -cf /tmp/release.tar invoice.py data",
  `${SERVE} sleep 1`,
  FETCH,
  "echo 'ink,4.20' >>data/orders.csv",
  FETCH,
  "rm /tmp/release.tar",
  "python3 -m unittest",
  "ls data",
];

function create(name, host) {
  tidepool(
    "--hosts",
    SOCKETS[host],
    "sandbox",
    "create",
    name,
    "--image",
    "small",
    "--workdir",
    "/root",
  );
}

function work(sandbox, scripts) {
  for (const script of scripts) {
    try {
      exec(sandbox, script);
    } catch (error) {
      // The task's tests fail until its fix.
      if (error.status !== 1) throw error;
    }
  }
}

create("fix-rounding", 1);
work("fix-rounding", TASK);
tidepool("fork", "fix-rounding", "try-cents", "--checkpoint", "@8");
tidepool("fork", "fix-rounding", "rollout", "--checkpoint", "@15", "--count", "3");
tidepool("fork", "rollout-2", "rollout-2-retry");
for (const [at, name] of ["docs-site", "migrate-db", "review"].entries()) create(name, at && 2);
work("docs-site", TASK.slice(0, 8).concat(SERVE));
for (const [at, name] of [
  "migrate-db",
  "review",
  "try-cents",
  "rollout-1",
  "rollout-2",
  "rollout-3",
].entries()) {
  work(
    name,
    TASK.slice(at % 3, 6 + (at % 2)).map((script) => script.replace("mkdir", "mkdir -p")),
  );
}

const relay = await startConsole("--hosts", SOCKETS.join(), "--files", "dist");
const browser = await startBrowser();
const { page } = await openPage(browser, relay.url);
await page.getByRole("link", { name: "fix-rounding" }).click();
await page.getByRole("button", { name: /^14 files/ }).click();
await page.mouse.move(0, 0);
await page.locator("tr.added").first().waitFor();
await region(page, "Forks").getByText("try-cents").waitFor();
await page.screenshot({ path: `${IMAGES}/console.png` });

await page.emulateMedia({ colorScheme: "dark" });
await page.keyboard.press("c");
await causeFault("kill-host docs-site");
await region(page, "Failovers").getByText("back at turn").first().waitFor();
for (const text of ["restoring", "no host"]) {
  await page.getByText(text, { exact: true }).first().waitFor({ state: "detached" });
}
await page.getByRole("list", { name: "Conditions" }).waitFor();
await page.screenshot({ path: `${IMAGES}/console-cluster.png` });
await causeFault("revive-host docs-site");
await browser.close();
relay.stop();
