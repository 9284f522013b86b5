// The frame around all views: navigation, the cluster's health, and help.

import { useEffect, useState } from "preact/hooks";
import { LIVE_MS, type Loaded, useLoad } from "./api/load";
import type { Caller, Health } from "./api/types";
import { ClusterView } from "./cluster/ClusterView";
import { type Problem, useProblems } from "./cluster/problems";
import { RetentionView } from "./retention/RetentionView";
import { SandboxView } from "./sandbox/SandboxView";
import { Dialog } from "./shared/Dialog";
import { count } from "./shared/format";
import { useKeys } from "./shared/keys";
import { Status } from "./shared/parts";
import { link, type Route, useRoute } from "./shared/route";
import { toggleTheme } from "./shared/theme";

const SHORTCUTS: [keys: string, action: string][] = [
  ["c r", "Cluster, retention"],
  ["/", "Search sandboxes, or go to a turn"],
  ["j k", "Down and up in the list"],
  ["[ ]", "Previous and next page"],
  ["w", "Show the whole work"],
  ["n", "Follow the newest turn"],
  ["1 2 3 4", "Changes, output, evidence, patch"],
  ["m", "Compare other turns with this one"],
  ["b f", "Roll back to this turn, fork from it"],
  ["t", "Light or dark"],
];

const CALLER_MS = 30_000;

export function App() {
  const route = useRoute();
  const caller = useLoad<Caller>("/v1/caller", { everyMs: CALLER_MS });
  const team = caller.data?.team ?? undefined;
  const isKnown = Boolean(caller.data ?? caller.error);
  const health = useLoad<Health>(isKnown && !team ? "/v1/health" : undefined, { everyMs: LIVE_MS });
  const problems = useProblems(health.data?.conditions ?? []);
  const [showsHelp, setShowsHelp] = useState(false);
  const isRetention = route.view === "retention";
  const title = route.parameters.name ?? (isRetention ? "Retention" : "Cluster");
  useEffect(() => {
    document.title = `${title} · Tidepool`;
    scrollTo(0, 0);
  }, [title]);
  useKeys({
    c: () => location.assign(link("")),
    r: () => location.assign(link("retention")),
    t: toggleTheme,
    "?": () => setShowsHelp(true),
  });
  if (caller.error?.lacksToken || health.error?.lacksToken) return <SignIn />;
  return (
    <>
      <header class="top">
        <a class="brand" href={link("")}>
          <img src="icon.svg" alt="" />
          Tidepool
        </a>
        <nav aria-label="Views">
          <a href={link("")} aria-current={!isRetention && "page"}>
            Cluster
          </a>
          {!team && (
            <a href={link("retention")} aria-current={isRetention && "page"}>
              Retention
            </a>
          )}
        </nav>
        <a class="health" href={link("")} aria-live="polite">
          {team ? (
            `Team ${team}${caller.data?.read_only ? ", read-only" : ""}`
          ) : (
            <HealthStatus health={health} problems={problems} />
          )}
        </a>
        <button type="button" class="quiet" aria-label="Light or dark" onClick={toggleTheme}>
          <i class="half-moon" />
        </button>
        <button type="button" class="quiet" aria-label="Keys" onClick={() => setShowsHelp(true)}>
          ?
        </button>
      </header>
      <main>{isKnown && <View route={route} problems={problems} team={team} />}</main>
      {showsHelp && <Help onClose={() => setShowsHelp(false)} />}
    </>
  );
}

function View({ route, problems, team }: { route: Route; problems: Problem[]; team?: string }) {
  const { view, parameters } = route;
  if (view === "retention") return <RetentionView />;
  if (view === "sandbox" && parameters.name) {
    return (
      <SandboxView
        key={parameters.name}
        name={parameters.name}
        team={team}
        parameters={parameters}
      />
    );
  }
  return <ClusterView parameters={parameters} problems={problems} team={team} />;
}

function HealthStatus({ health, problems }: { health: Loaded<Health>; problems: Problem[] }) {
  const { data, error } = health;
  if (error) return <Status tone="critical">Health unknown</Status>;
  if (!data) return null;
  if (data.state === "ok") return <Status tone="good">Healthy</Status>;
  return <Status tone={data.state}>{count(problems.length, "problem")}</Status>;
}

function SignIn() {
  return (
    <main class="sign-in">
      <img src="icon.svg" alt="" />
      <h1>This browser is not signed in</h1>
      <p>
        Run <code>tidepool console</code>, and open the link that it prints.
      </p>
    </main>
  );
}

function Help({ onClose }: { onClose: () => void }) {
  return (
    <Dialog title="Keys" onClose={onClose}>
      <dl class="shortcuts">
        {SHORTCUTS.map(([keys, action]) => (
          <div key={keys}>
            <dt>
              {keys.split(" ").map((key) => (
                <kbd key={key}>{key}</kbd>
              ))}
            </dt>
            <dd>{action}</dd>
          </div>
        ))}
      </dl>
    </Dialog>
  );
}
