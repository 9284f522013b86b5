// One page of the sandboxes, with a search.

import { useRef } from "preact/hooks";
import type { Loaded } from "../api/load";
import { type Overview, type Sandbox, VERDICTS } from "../api/types";
import { formatAge, formatBytes, formatMicros, formatNumber, percent } from "../shared/format";
import { moveFocus, useKeys } from "../shared/keys";
import { Await, Card, Empty, Pager, SandboxStatus } from "../shared/parts";
import { adjust, linkSandbox } from "../shared/route";

export const PAGE_SIZE = 25;
const MAX_DELAYS = 14;

interface Props {
  overview: Loaded<Overview>;
  search?: string;
  host?: string;
  skip: number;
}

export function Sandboxes({ overview, search, host, skip }: Props) {
  const field = useRef<HTMLInputElement>(null);
  const { living = 0, total = 0, matches = 0 } = overview.data ?? {};
  useKeys({
    "/": () => field.current?.select(),
    j: () => moveFocus(".sandboxes a", 1),
    k: () => moveFocus(".sandboxes a", -1),
    "[": () => adjust({ skip: Math.max(skip - PAGE_SIZE, 0) }),
    "]": () => skip + PAGE_SIZE < matches && adjust({ skip: skip + PAGE_SIZE }),
  });
  const tools = (
    <>
      <small class="grow">
        {overview.data && `${formatNumber(living)} living of ${formatNumber(total)}`}
      </small>
      {host && (
        <button type="button" onClick={() => adjust({ host: "", skip: "" })}>
          on {host} ×
        </button>
      )}
      <input
        ref={field}
        type="search"
        aria-label="Search sandboxes"
        placeholder="Search  /"
        value={search ?? ""}
        onInput={(event) => adjust({ search: event.currentTarget.value, skip: "" })}
        onKeyUp={(event) => event.key === "Enter" && moveFocus(".sandboxes a", 1)}
      />
    </>
  );
  return (
    <Card title="Sandboxes" aside={tools}>
      <Await loaded={overview}>
        {({ sandboxes, is_in_cluster }) => (
          <>
            {sandboxes.length > 0 ? (
              <Table sandboxes={sandboxes} showsHosts={is_in_cluster} />
            ) : (
              <NoSandboxes total={total} />
            )}
            <Pager
              what="sandboxes"
              skip={skip}
              size={PAGE_SIZE}
              shown={sandboxes.length}
              total={matches}
              onSkip={(skip) => adjust({ skip })}
            />
          </>
        )}
      </Await>
    </Card>
  );
}

function NoSandboxes({ total }: { total: number }) {
  if (total > 0) return <Empty>No sandbox matches.</Empty>;
  return (
    <Empty>
      No sandboxes yet. <code>tidepool sandbox create NAME --image IMAGE</code> makes one.
    </Empty>
  );
}

function Table({ sandboxes, showsHosts }: { sandboxes: Sandbox[]; showsHosts: boolean }) {
  return (
    <div class="scroll">
      <table class="sandboxes">
        <thead>
          <tr>
            <th>Name</th>
            <th>State</th>
            {showsHosts && <th>Host</th>}
            <th>Image</th>
            <th class="number">Turns</th>
            <th class="number">Clean turns</th>
            <th class="number">Delay</th>
            <th class="number">Size</th>
            <th class="number">Age</th>
          </tr>
        </thead>
        <tbody>
          {sandboxes.map((sandbox) => (
            <tr
              key={sandbox.id}
              title={sandbox.stranded ?? `${sandbox.name}, from ${sandbox.image}`}
            >
              <td class="name">
                <a href={linkSandbox(sandbox.name)}>{sandbox.name}</a>
              </td>
              <td>
                <SandboxStatus sandbox={sandbox} />
                {sandbox.isolation === "vm" && <small> microVM</small>}
              </td>
              {showsHosts && <td>{sandbox.host}</td>}
              <td class="name muted">{sandbox.image}</td>
              <td class="number">{formatNumber(sandbox.turn)}</td>
              <td class="number">
                <CleanShare sandbox={sandbox} />
              </td>
              <td class="number">
                <Delays delays={sandbox.activity?.exposed_us.slice(-MAX_DELAYS) ?? []} />
              </td>
              <td class="number">
                {!!sandbox.checkpoint_bytes && formatBytes(sandbox.checkpoint_bytes)}
              </td>
              <td class="number muted">{formatAge(sandbox.created_ms)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function CleanShare({ sandbox }: { sandbox: Sandbox }) {
  const counts = sandbox.activity?.verdicts ?? {};
  const seen = VERDICTS.filter((verdict) => counts[verdict]);
  if (seen.length === 0) return null;
  const text = `On this host: ${seen.map((verdict) => `${counts[verdict]} ${verdict}`).join(", ")}`;
  const total = seen.reduce((sum, verdict) => sum + (counts[verdict] ?? 0), 0);
  return (
    <span class="share" title={text}>
      {Math.round((100 * (counts.clean ?? 0)) / total)}%
    </span>
  );
}

function Delays({ delays }: { delays: number[] }) {
  const newest = delays.at(-1);
  if (newest === undefined) return null;
  return (
    <span class="delays" title="How long the last results were held back">
      <span class="spark">
        {delays.map((us, at) => (
          <i key={at} style={{ height: percent(us, Math.max(...delays)) }} />
        ))}
      </span>
      <span>{formatMicros(newest)}</span>
    </span>
  );
}
