# shellcheck shell=bash
# Chromium keeps a value in the memory of a page.
start() {
    cat >driver.js <<'JS'
const { chromium } = require("/opt/js/node_modules/playwright-core");
const args = ["--disable-gpu", "--disable-background-networking"];
chromium.launch({ executablePath: "/usr/bin/chromium", args }).then(async (browser) => {
  const page = await browser.newPage();
  await page.setContent("<button onclick='this.textContent++'>0</button>");
  for await (const _ of require("readline").createInterface(process.stdin)) {
    await page.click("button", { timeout: 0 });
    console.log(await page.textContent("button"));
  }
});
JS
    converse page node driver.js
}

check() { expect "$1" ask page click; }
