// The tree of forks around a sandbox. A branch loads when it is opened.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { Relative, Relatives, Sandbox } from "../api/types";
import { count } from "../shared/format";
import { Await, Card, Pager } from "../shared/parts";
import { linkSandbox } from "../shared/route";

const PAGE_SIZE = 10;
const FORKS_MS = 4000;

export function Forks({ sandbox }: { sandbox: Sandbox }) {
  const path = sandboxPath(sandbox.id, "/relatives", { limit: 0 });
  const relatives = useLoad<Relatives>(path, { everyMs: FORKS_MS });
  return (
    <Card title="Forks" class="tree">
      <Await loaded={relatives}>
        {({ ancestors, sandbox }) => (
          <ul>
            <Branch
              relative={ancestors[0] ?? sandbox}
              way={[...ancestors, sandbox].slice(1)}
              isOnWay
            />
          </ul>
        )}
      </Await>
    </Card>
  );
}

interface BranchProps {
  relative: Relative;
  /** The descendants that lead to the shown sandbox. They are listed even if the branch is closed. */
  way?: Relative[];
  isOnWay?: boolean;
}

function Branch({ relative, way = [], isOnWay }: BranchProps) {
  const [next, ...rest] = way;
  const isShown = Boolean(isOnWay && !next);
  const [isOpen, setOpen] = useState(isShown || way.length === 1);
  const onward = next && <Branch key={next.id} relative={next} way={rest} isOnWay />;
  const hasOthers = relative.forks > (next ? 1 : 0);
  return (
    <li>
      <div class="node">
        <a href={linkSandbox(relative.name)} aria-current={isShown}>
          {relative.name}
        </a>
        {relative.forked_at !== undefined && <small>from turn {relative.forked_at}</small>}
        {hasOthers && (
          <button
            type="button"
            class="quiet"
            aria-expanded={isOpen}
            onClick={() => setOpen(!isOpen)}
          >
            {count(relative.forks, "fork")}
          </button>
        )}
      </div>
      {isOpen && hasOthers ? (
        <Children parent={relative} next={next}>
          {onward}
        </Children>
      ) : (
        onward && <ul>{onward}</ul>
      )}
    </li>
  );
}

/** Lists a page of forks. `children` is the branch of `next`, which is on every page. */
function Children(props: { parent: Relative; next?: Relative; children: ComponentChildren }) {
  const { parent, next, children } = props;
  const [skip, setSkip] = useState(0);
  const path = sandboxPath(parent.id, "/relatives", { skip, limit: PAGE_SIZE });
  const page = useLoad<Relatives>(path, { keep: true, version: parent.forks });
  return (
    <Await loaded={page}>
      {({ forks }) => (
        <>
          <ul>
            {!forks.some(({ id }) => id === next?.id) && children}
            {forks.map((fork) =>
              fork.id === next?.id ? children : <Branch key={fork.id} relative={fork} />,
            )}
          </ul>
          <Pager
            what="forks"
            skip={skip}
            size={PAGE_SIZE}
            shown={forks.length}
            total={parent.forks}
            onSkip={setSkip}
          />
        </>
      )}
    </Await>
  );
}
