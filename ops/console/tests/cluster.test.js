// The console in Chromium against three real hosts, or one. The tests build on each other.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import {
  causeFault,
  exec,
  maskNextResult,
  openPage,
  region,
  ssh,
  startBrowser,
  startConsole,
  tidepool,
} from "./support.js";

const MARKUP = "<img src=x onerror=alert(1)><b class=injected>bold";
const SOCKETS = process.env.TIDEPOOL_TEST_SOCKETS;
const clusterTest = SOCKETS ? test : test.skip;

// The first host runs the sandbox and serves the console, so both lose it at once.
tidepool("sandbox", "create", "web", "--image", "small");
exec("web", "seq 20 >/root/list; sleep 9999 >/dev/null 2>&1 &");
exec("web", "sed -i s/^10$/ten/ /root/list");
exec("web", `echo '${MARKUP}' | tee '/root/${MARKUP}'; printf 'a\\342\\200\\256b' >&2`);

const user = await startConsole();
const operator = SOCKETS && (await startConsole("--hosts", SOCKETS));
const browser = await startBrowser();
const { page, faults } = await openPage(browser, user.url);
const details = region(page, "Chosen turn");
const wholeWork = region(page, "Patch of the whole work");
const log = region(page, "Log");

async function confirm(action) {
  await page.getByRole("dialog").getByRole("button", { name: action }).click();
}

async function chooseTurn(turn) {
  await page.getByLabel("Go to turn").fill(String(turn));
  await page.keyboard.press("Enter");
  await details.getByRole("heading", { name: `Turn ${turn}` }).waitFor();
}

await test("the link signs in and leaves the address, and a browser without it sees nothing", async () => {
  await region(page, "Sandboxes").getByRole("link", { name: "web" }).waitFor();
  assert.doesNotMatch(page.url(), /token/);
  const stranger = await openPage(browser, `${user.origin}/console/#token=wrong`);
  await stranger.page.getByText("This browser is not signed in").waitFor();
  await stranger.page.context().close();
});

await test("a sandbox opens on the patch of all its turns", async () => {
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await wholeWork.getByRole("button", { name: "root/list new file +20 −0" }).waitFor();
  await wholeWork.getByText("+ten", { exact: true }).waitFor();
  await wholeWork.getByRole("button", { name: `root/${MARKUP}` }).waitFor();
  assert.equal(await details.count(), 0);
});

await test("file names, commands, output and the log with markup stay text", async () => {
  await chooseTurn(4);
  const shows = async (selector) => {
    await page.locator(selector).getByText(MARKUP).first().waitFor();
    assert.equal(await page.locator("main img, .injected").count(), 0);
  };
  for (const selector of [".turns", ".command", ".path code", ".lines"]) await shows(selector);
  await shows(".log");
  await log.getByText("a\\u202eb", { exact: true }).waitFor();
  await page.keyboard.press("2");
  await shows(".stdout");
  assert.equal(await page.locator(".stderr pre").textContent(), "a\\u202eb");
  await page.keyboard.press("3");
  await shows(".evidence");
  await page.keyboard.press("4");
  await shows(".patch");
  assert.deepEqual(faults, []);
});

await test("a diff goes down to lines, between any two turns", async () => {
  await page.keyboard.press("1");
  await page.keyboard.press("j");
  const lines = (change) => details.locator(`tr.${change} td:last-child`);
  await details.getByText("ten", { exact: true }).waitFor();
  assert.deepEqual(await lines("removed").allTextContents(), ["10"]);
  assert.deepEqual(await lines("added").allTextContents(), ["ten"]);
  await page
    .locator(".bars button")
    .first()
    .click({ modifiers: ["Shift"] });
  await lines("added").nth(19).waitFor();
  assert.equal(await lines("removed").count(), 0);
});

await test("a patch is shown and downloaded, beside the sandbox's settings", async () => {
  await page.keyboard.press("4");
  await page.getByLabel("Directory").fill("/root");
  await page.keyboard.press("Enter");
  await details.getByRole("button", { name: /^list new file/ }).waitFor();
  const started = page.waitForEvent("download");
  await details.getByRole("button", { name: "Download" }).click();
  const saved = readFileSync(await (await started).path(), "utf8");
  assert.equal(saved, tidepool(..."checkpoint diff web @1 @3 --patch --dir /root".split(" ")).text);
  const settings = await region(page, "Settings").textContent();
  assert.match(settings, /Isolation\s*container.*Memory.*Network\s*none/);
  assert.deepEqual(faults, []);
});

await test("a page of another origin can neither read nor act", async () => {
  const server = createServer((_, response) => response.end("<title>other</title>"));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const other = await page.context().newPage();
  // It shares the profile with the console, and even knows the token.
  const token = new URL(user.url).hash.replace("#token=", "");
  for (const name of ["127.0.0.1", "other.test"]) {
    await other.goto(`http://${name}:${server.address().port}/`);
    assert.deepEqual(await other.evaluate(tryRequests, [user.origin, token]), ["", "", "", ""]);
  }
  const refusal = other.waitForEvent("requestfailed", (request) => request.isNavigationRequest());
  await other.evaluate((src) => {
    document.body.append(Object.assign(document.createElement("iframe"), { src }));
  }, `${user.origin}/console/`);
  assert.match((await refusal).failure().errorText, /BLOCKED/);

  // After a DNS rebinding, the stranger's name leads to the console's port.
  const rebound = await other.goto(`http://rebound.test:${new URL(user.origin).port}/console/`);
  assert.equal(rebound.status(), 403);
  await other.goto(`${user.origin}/console/#token=wrong`);
  await region(other, "Sandboxes").getByRole("link", { name: "web" }).waitFor();
  await other.close();
  server.close();
  server.closeAllConnections();
  assert.equal(tidepool("sandbox", "show", "web").state, "running");
});

/** Runs in the other page. Returns all that it could read. */
function tryRequests([origin, token]) {
  const headers = { authorization: `Bearer ${token}` };
  const requests = [
    ["/v1/overview", { headers }],
    ["/v1/overview", { mode: "no-cors", credentials: "include" }],
    ["/v1/sandboxes/web/pause", { method: "POST", headers }],
    ["/v1/sandboxes/web/pause", { method: "POST", mode: "no-cors", credentials: "include" }],
  ];
  const read = ([path, options]) =>
    fetch(origin + path, options).then(
      (response) => response.text(),
      () => "",
    );
  return Promise.all(requests.map(read));
}

await clusterTest("a host dies, and its sandbox comes back with the failover's steps", async () => {
  await page.keyboard.press("c");
  const row = region(page, "Sandboxes").getByRole("row", { name: "web" });
  await row.getByText("host-0").waitFor();
  await causeFault("kill-host web");
  await region(page, "Hosts")
    .getByRole("button", { name: /host-0.*lost/ })
    .waitFor();
  const banners = page.getByRole("list", { name: "Conditions" }).getByRole("listitem");
  await banners.filter({ hasText: /host-0 is lost.*does not respond.*copies/ }).waitFor();
  assert.equal(await banners.filter({ hasText: /is lost|does not respond|copies/ }).count(), 1);
  const failover = region(page, "Failovers");
  await failover.getByText(/back at turn ([4-9]|\d\d)/).waitFor();
  assert.match(await failover.textContent(), /host-0 → host-[12].*handover.*fetch.*restore/);
  await row.filter({ hasText: /running\s*host-[12]/ }).waitFor();
  await causeFault("revive-host web");
  await region(page, "Hosts")
    .getByRole("button", { name: /host-0.*active/ })
    .waitFor();
});

await clusterTest("a failover stands on the time line, after the last turn before it", async () => {
  await region(page, "Failovers").getByRole("link", { name: "web" }).click();
  await page.locator(".bars").getByText("Failover").waitFor();
  const { turn } = tidepool("sandbox", "show", "web").arrival;
  assert.equal(await page.locator(".bars button:has(+ .flag)").textContent(), String(turn));
  assert.match(await page.textContent(".host-change"), /to host-[12].*host-0.*handover/);
});

await test("a rollback and a fork start from the chosen turn", async () => {
  await page.keyboard.press("c");
  await region(page, "Sandboxes").waitFor();
  await page.getByRole("link", { name: "web" }).last().click();
  await chooseTurn(2);
  await page.keyboard.press("b");
  await confirm("Roll back");
  await page.getByText(/Rolled back to turn 2 in .* process/).waitFor();
  assert.equal(exec("web", "sed -n 10p /root/list"), "10\n");

  await chooseTurn(3);
  await page.keyboard.press("f");
  await page.getByLabel("Name of the new sandbox").fill("web");
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").getByRole("alert").waitFor();
  await page.getByLabel("Name of the new sandbox").fill("twin");
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "twin" }).waitFor();
  await region(page, "Forks")
    .filter({ hasText: /web.*twin\s*from turn 3/ })
    .waitFor();
  assert.equal(exec("twin", "sed -n 10p /root/list"), "ten\n");
});

await test("a new turn appears with its whole command, in the patch and in the log", async () => {
  await wholeWork.getByText(/to the end of turn/).waitFor();
  const filler = "x".repeat(300);
  const script = `printf '\\033[31m%s\\033[0m' "it's red"\necho later >/root/new # ${filler}`;
  exec("twin", script);
  const command = page.locator("button.row code", { hasText: "echo later" });
  assert.equal(await command.textContent(), script);
  assert.ok(await command.evaluate((box) => box.scrollWidth <= box.clientWidth));
  await wholeWork.getByText("+later").waitFor();
  await log.getByText("it's red").waitFor();
  assert.throws(() => exec("twin", "echo second; exit 7"));
  await log.getByText("second").waitFor();
  assert.deepEqual(await log.locator("pre").allTextContents(), ["ten", "it's red", "second"]);
  await page.locator(".bars [title*='exit 7'] .critical").waitFor();
});

await test("a masked result is marked, and its turn names the incident", async () => {
  await maskNextResult(user, "twin");
  exec("twin", "echo doubtful");
  await page.locator(".bars [title*=doubtful]:has(.masked)").click();
  await details.getByText(/Masked.*a rollback has undone/).waitFor();
  await page.locator("button.row", { hasText: /doubtful.*masked/ }).waitFor();
});

await test("the heading copies a line for ssh, and resizes, stops and starts", async () => {
  const press = (name) => page.locator(".controls").getByRole("button", { name }).first().click();
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await press("Copy");
  await page.getByText("Copied").waitFor();
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), "tidepool ssh twin");

  const { limits } = tidepool("sandbox", "show", "twin");
  await press("Resize");
  await confirm("Resize");
  await page.getByRole("alert").getByText("at least one new limit").waitFor();
  await page.getByLabel("CPUs").fill("1.5");
  await confirm("Resize");
  await page.getByText("Resized twin").waitFor();
  assert.deepEqual(tidepool("sandbox", "show", "twin").limits, { ...limits, cpu_millis: 1500 });

  await press("Stop");
  await confirm("Stop");
  await page.getByText("Stopped twin.").waitFor();
  assert.equal(tidepool("sandbox", "show", "twin").state, "dead");
  await press("Start");
  await confirm("Start");
  await page.getByText(/Started twin in .* process/).waitFor();
  assert.equal(exec("twin", "cat /root/new"), "later\n");
  assert.deepEqual(faults, []);
});

await clusterTest("the normal end of ssh -R is no failure", async () => {
  ssh("-R", `7002:${new URL(user.origin).host}`, "root@twin.tidepool", "true");
  const row = page.locator("button.row", { hasText: "ssh -R, port 7002" });
  await row.getByText("disconnected").waitFor();
  assert.equal(await row.locator(".critical").count(), 0);
});

await clusterTest("an operator previews a rule and sets it, and a user sees no rules", async () => {
  await page.keyboard.press("r");
  await page.getByText("needs an operator's certificate").waitFor();
  const own = await openPage(browser, operator.url);
  const rules = () => tidepool("--hosts", SOCKETS, "retention", "show").rules;
  await own.page.getByRole("link", { name: "Retention" }).click();
  await own.page.getByLabel("Last").fill("1");
  await own.page.getByRole("button", { name: "Preview" }).click();
  await region(own.page, "Preview").getByRole("link", { name: "web" }).waitFor();
  const shown = await region(own.page, "Preview").locator("dd").allTextContents();
  assert.deepEqual(rules(), []);
  await own.page.getByRole("button", { name: "Set the rule" }).click();
  await own.page.getByRole("dialog").getByRole("button", { name: "Set the rule" }).click();
  await region(own.page, "Rules").getByText("Keeps the last 1.").waitFor();
  const plan = tidepool("--hosts", SOCKETS, "retention", "plan");
  assert.deepEqual(shown.slice(0, 2).map(Number), [plan.keeps, plan.removes]);

  tidepool("sandbox", "create", "draft", "--image", "small");
  tidepool("sandbox", "stop", "draft");
  tidepool("--hosts", SOCKETS, "retention", "set", "--expire-stopped", "7d", "--auto");
  const expiring = /Expiring: \d+ stopped sandbox(es)?\. The first goes in [67] days\./;
  await region(own.page, "Expiry").getByText(expiring).waitFor();
  await own.page.getByRole("button", { name: "Edit" }).click();
  await own.page.getByRole("button", { name: "Preview" }).click();
  await region(own.page, "Preview").getByText(expiring).waitFor();
  tidepool("sandbox", "rm", "--forget", "draft");
  assert.deepEqual([...faults, ...own.faults], []);
});

await clusterTest("a turn shows its recorded writes and its refused requests", async () => {
  tidepool("sandbox", "create", "shop", "--image", "small", "--allow", "shop.test");
  tidepool("transaction", "begin", "shop", "--writes", "defer");
  // One is deferred and one refused, so neither leaves the host.
  const post = `import http.client as h
for name in "shop.test", "other.test":
  c = h.HTTPConnection("192.0.2.7"); c.request("POST", "/pay", "", {"Host": name})
  c.getresponse().read()`;
  const { turn } = tidepool("exec", "shop", "--", "python3", "-c", post);
  await page.keyboard.press("c");
  await region(page, "Sandboxes").getByRole("link", { name: "shop" }).click();
  await chooseTurn(turn.turn);
  await details.getByText("POST shop.test:80/pay deferred").waitFor();
  await details.getByText("do not allow other.test").waitFor();
  await region(page, "Settings").getByText("shop.test").waitFor();
  assert.doesNotMatch(await page.textContent("main"), /No checkpoint covers|Not covered: conn/);
  assert.deepEqual(faults, []);
});

await test("a member sees the sandboxes of its team, and no hosts", async () => {
  const operate = (line) => tidepool(...(SOCKETS ? ["--hosts", SOCKETS] : []), ...line.split(" "));
  operate("team create lab --image small --sandboxes 5");
  process.env.TIDEPOOL_TOKEN = operate("token create viewer --team lab").token;
  tidepool("sandbox", "create", "own", "small");
  const long = "w".repeat(48);
  tidepool("image", "tag", "small", long);
  tidepool("sandbox", "create", long, long);
  exec("own", "echo ours >/root/note");
  tidepool("sandbox", "sleep", "own");
  const member = await startConsole();
  const own = await openPage(browser, member.url);
  const sandboxes = region(own.page, "Sandboxes");
  await sandboxes.getByText("asleep").waitFor();
  assert.doesNotMatch(await own.page.textContent("main"), /web|twin/);
  assert.equal(await region(own.page, "Hosts").count(), 0);
  await region(own.page, "Teams").getByText("1 of 5").waitFor();
  const overflow = (box) => box.scrollWidth - box.clientWidth;
  assert.equal(await sandboxes.locator(".scroll").evaluate(overflow), 0);
  await sandboxes.getByRole("link", { name: "own", exact: true }).click();
  await own.page.locator(".turns").getByText("echo ours").waitFor();
  await region(own.page, "Patch of the whole work").getByText("+ours").waitFor();
  await region(own.page, "Log").getByText("No command has printed").waitFor();
  await region(own.page, "Settings").getByText("counts as 1 for the team").waitFor();
  assert.ok(tidepool("sandbox", "show", "own").asleep_since_ms);
  assert.deepEqual(own.faults, []);
  member.stop();
});

await browser.close();
user.stop();
operator?.stop();
