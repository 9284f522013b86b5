// Takes the manual's pictures of a real cluster: `tidepool-test-cluster ops/console/run screenshots`.

import {
  causeFault,
  exec,
  maskNextResult,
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

const SERVE = "python3 -B -m http.server 8000 &";
const FETCH = `python3 -B -c 'from urllib.request import urlopen
print(urlopen("http://localhost:8000/invoice.py").status)'`;
const EXACT = "sed -i 's/float(text)/Decimal(text.strip())/' invoice.py";
const COMMAS = `sed -i 's/line.split(",")/line.rsplit(",", 1)/' invoice.py`;
const PROJECT = [
  `cat >invoice.py <<'EOF'\n${MODULE}EOF`,
  `cat >test_invoice.py <<'EOF'\n${TESTS}EOF`,
];
const TEST = "python3 -B -m unittest";
const STUDY = ["ls -la", "cat invoice.py", TEST, "grep -n float invoice.py", "cat test_invoice.py"];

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

const relay = await startConsole("--hosts", SOCKETS.join(), "--files", "dist");
create("invoices", 1);
work("invoices", PROJECT);
tidepool("fork", "invoices", "fix-rounding");
work("fix-rounding", [...STUDY, EXACT, TEST]);
tidepool("fork", "fix-rounding", "rollout", "--count", "3");
create("docs-site", 0);
create("review", 2);
for (const name of ["docs-site", "review"]) work(name, [...PROJECT, ...STUDY]);
for (const at of [1, 2, 3]) work(`rollout-${at}`, [COMMAS, ...STUDY.slice(at)]);
await maskNextResult(relay, "fix-rounding");
work("fix-rounding", ["cat NOTES", `${SERVE} sleep 3`, FETCH, TEST]);

const browser = await startBrowser();
const { page } = await openPage(browser, relay.url);
await page.emulateMedia({ colorScheme: "dark" });
await causeFault("kill-host fix-rounding");
await region(page, "Failovers").getByText("back at turn").first().waitFor();
for (const text of ["restoring", "no host", "starting"]) {
  await page.getByText(text, { exact: true }).first().waitFor({ state: "detached" });
}
await page.getByText("1 problem").waitFor();
await page.getByText("as a result").waitFor();
await page.screenshot({ path: `${IMAGES}/console-cluster.png` });
await causeFault("revive-host fix-rounding");

work("fix-rounding", [COMMAS, FETCH, TEST]);
await page.emulateMedia({ colorScheme: "light" });
await page.setViewportSize({ width: 1400, height: 1040 });
await page.getByText("Healthy").waitFor();
await region(page, "Sandboxes").getByRole("link", { name: "fix-rounding" }).click();
await page.getByLabel("Directory").fill("/root");
await page.keyboard.press("Enter");
await page.mouse.move(0, 0);
await page.getByRole("button", { name: /^invoice.py/ }).waitFor();
await page.locator(".flag").waitFor();
await region(page, "Log").getByText("OK", { exact: true }).waitFor();
await page.screenshot({ path: `${IMAGES}/console.png` });
await browser.close();
relay.stop();
