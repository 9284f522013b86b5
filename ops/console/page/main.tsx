// The start of the page. Imports go down: App, the views, shared/, api/.

import { render } from "preact";
import { App } from "./App";
import { adoptToken } from "./api/client";
import { applyTheme } from "./shared/theme";

async function start(): Promise<void> {
  applyTheme();
  await adoptToken();
  // A link that is pasted into an open console changes only the fragment.
  addEventListener("hashchange", async () => (await adoptToken()) && location.reload());
  const root = document.getElementById("app");
  if (root) render(<App />, root);
}

void start();
