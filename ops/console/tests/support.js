// What the tests in Chromium share: the command line, `tidepool console`, and a watched page.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { createConnection } from "node:net";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const CLI = process.env.TIDEPOOL_TEST_CLI ?? "tidepool";
const WAIT_MS = 90_000;
/** Names of strangers lead to loopback, and all others nowhere. */
const RESOLVER = "MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";

/** Runs a command of the command line, and returns its JSON. */
export function tidepool(...words) {
  const options = { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] };
  return JSON.parse(execFileSync(CLI, ["--json", ...words], options));
}

/** Runs a script as one turn, and returns its output. */
export function exec(sandbox, script) {
  const options = { encoding: "utf8", stdio: "pipe" };
  return execFileSync(CLI, ["exec", sandbox, "--", "sh", "-c", script], options);
}

/** Runs OpenSSH's client, without the user's own settings. */
export function ssh(...words) {
  const settings = [
    `ProxyCommand='${CLI}' ssh --stdio %n`,
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "LogLevel=ERROR",
  ];
  execFileSync("ssh", ["-F", "none", ...settings.map((setting) => `-o${setting}`), ...words]);
}

/** Repeats a write that a rollback has undone, which masks the result of the next command. */
export async function maskNextResult(relay, sandbox) {
  const url = `${relay.origin}/v1/sandboxes/${sandbox}/files/content?path=/root/NOTES&key=notes`;
  const authorization = new URL(relay.url).hash.replace("#token=", "Bearer ");
  const write = async () => {
    const response = await fetch(url, { method: "PUT", headers: { authorization }, body: "new" });
    assert.ok(response.ok, await response.text());
  };
  const note = "echo 'Amounts are exact decimals.' >/root/NOTES";
  const { turn } = tidepool("exec", sandbox, "--", "sh", "-c", note).turn;
  await write();
  tidepool("rollback", sandbox, "--to", `@${turn}`);
  await write();
}

/** Asks the cluster of `cluster-tests/src/clients.rs` for a fault. */
export async function causeFault(line) {
  const socket = createConnection(process.env.TIDEPOOL_TEST_FAULTS);
  socket.write(`${line}\n`);
  await once(socket, "data");
  socket.destroy();
}

export async function startConsole(...options) {
  const words = ["--json", "--quiet", "console", "--no-open", ...options];
  const child = spawn(CLI, words, { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill());
  const [line] = await once(createInterface(child.stdout), "line");
  const { url } = JSON.parse(line);
  assert.ok(url, line);
  return { url, origin: new URL(url).origin, stop: () => child.kill() };
}

export function startBrowser() {
  return chromium.launch({
    executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
    args: ["--disable-gpu", "--disable-quic", `--host-resolver-rules=${RESOLVER}`],
  });
}

/** Makes a page in a fresh profile. `faults` collects what a sound page never does. */
export async function makePage(browser, origin) {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 } });
  context.setDefaultTimeout(WAIT_MS);
  const page = await context.newPage();
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("console", (message) => {
    if (/Content.Security.Policy|Trusted/i.test(message.text())) faults.push(message.text());
  });
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== origin) faults.push(request.url());
  });
  return { page, faults };
}

export async function openPage(browser, url) {
  const made = await makePage(browser, new URL(url).origin);
  await made.page.goto(url);
  return made;
}

export function region(page, name) {
  return page.getByRole("region", { name, exact: true });
}
