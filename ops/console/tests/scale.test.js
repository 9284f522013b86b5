// The console in Chromium against a host with 10,000 sandboxes, of which `long` has 10,000 turns.

import assert from "node:assert/strict";
import { test } from "node:test";
import { makePage, region, startBrowser, startConsole } from "./support.js";

const MAX_RESPONSE_BYTES = 48 << 10;

const relay = await startConsole();
const browser = await startBrowser();
const { page, faults } = await makePage(browser, relay.origin);
const responses = [];
page.on("response", async (response) => {
  const { pathname, search } = new URL(response.url());
  // The page aborts the requests of a view that it leaves.
  const text = await response.text().catch(() => undefined);
  if (text && pathname.startsWith("/v1/")) responses.push({ pathname, search, text });
});

/** Lists the items that all responses so far had at a path. */
function listLoaded(suffix, select) {
  const matching = responses.filter(({ pathname }) => pathname.endsWith(suffix));
  return new Set(matching.flatMap(({ text }) => select(JSON.parse(text))));
}

await test("the cluster loads the sandboxes that it shows", async () => {
  const shown = new Set();
  const sandboxes = region(page, "Sandboxes");
  const note = async (text) => {
    await sandboxes.getByText(text, { exact: true }).waitFor();
    for (const name of await sandboxes.getByRole("link").allTextContents()) shown.add(name);
  };
  await page.goto(relay.url);
  await note("1–25 of 10,000 sandboxes");
  await page.keyboard.press("]");
  await note("record-0025");
  await page.getByLabel("Search sandboxes").fill("9876");
  await note("record-9876");
  await page.getByLabel("Search sandboxes").fill("long");
  await note("long");
  assert.equal(shown.size, 51);
  const loaded = listLoaded("/overview", (page) => page.sandboxes.map(({ name }) => name));
  assert.deepEqual(loaded, shown);
});

await test("a sandbox loads the turns that it shows", async () => {
  const shown = new Set();
  const note = async (turn) => {
    await region(page, "Chosen turn")
      .getByRole("heading", { name: `Turn ${turn}` })
      .waitFor();
    await page.locator(".stdout").getByText("again").waitFor();
    const numbers = await page.locator("button.row > :first-child").allTextContents();
    for (const number of numbers) shown.add(Number(number));
  };
  await page.getByRole("link", { name: "long" }).first().click();
  await region(page, "Log").getByText("again").first().waitFor();
  await page.getByRole("button", { name: "Follow newest" }).click();
  await note(10_000);
  await page.keyboard.press("[");
  await note(9950);
  await page.getByLabel("Go to turn").fill("4321");
  await page.keyboard.press("Enter");
  await note(4321);
  assert.equal(shown.size, 150);
  assert.deepEqual(
    listLoaded("/turns", (turns) => turns.map(({ turn }) => turn)),
    shown,
  );
});

await test("no response is large", (context) => {
  const [largest] = responses.sort((a, b) => b.text.length - a.text.length);
  context.diagnostic(`${largest.text.length} bytes: ${largest.pathname}${largest.search}`);
  assert.ok(largest.text.length < MAX_RESPONSE_BYTES);
  assert.deepEqual(faults, []);
});

await browser.close();
relay.stop();
