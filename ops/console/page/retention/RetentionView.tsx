// The retention rules. A change can be set only after its preview.

import { useRef, useState } from "preact/hooks";
import { post, toApiError } from "../api/client";
import { type Loaded, useLoad } from "../api/load";
import type { Rule, RuleList, RulePreview, SetRule } from "../api/types";
import { Dialog } from "../shared/Dialog";
import { count, formatBytes, formatNumber } from "../shared/format";
import { Await, Card, Empty, Facts } from "../shared/parts";
import { linkSandbox } from "../shared/route";
import { describeExpiring, Expiring } from "./Expiring";
import { RuleForm } from "./RuleForm";
import {
  type Draft,
  describeRule,
  describeScope,
  FIRST_DRAFT,
  readScope,
  toDraft,
  toRequest,
} from "./rules";

const RULES_PATH = "/v1/retention/rules";
const RULES_MS = 5000;
/** The list of the things that expire reads every sandbox. */
const EXPIRING_MS = 30_000;

type Trial = Loaded<RulePreview> & { request: SetRule };

export function RetentionView() {
  const [changes, setChanges] = useState(0);
  const rules = useLoad<RuleList>(RULES_PATH, { everyMs: RULES_MS, version: changes });
  const expiring = useLoad<RuleList>(`${RULES_PATH}?expiring=true`, {
    everyMs: EXPIRING_MS,
    version: rules.data?.version,
  });
  const [draft, setDraft] = useState(FIRST_DRAFT);
  const [trial, setTrial] = useState<Trial>();
  const wanted = useRef<SetRule | undefined>(undefined);
  const preview = async (request: SetRule | undefined) => {
    wanted.current = request;
    setTrial(request && { request });
    if (!request) return;
    const loaded = await post<RulePreview>("/v1/retention/preview", request).then(
      (data) => ({ data }),
      (error) => ({ error: toApiError(error) }),
    );
    if (wanted.current === request) setTrial({ request, ...loaded });
  };
  const edit = (draft: Draft) => {
    setDraft(draft);
    void preview(undefined);
  };
  const finish = () => {
    setChanges(changes + 1);
    void preview(undefined);
  };
  return (
    <>
      <div class="heading">
        <h1>Retention</h1>
        <small>Which checkpoints stay. The narrowest rule that matches a sandbox decides.</small>
      </div>
      <Await loaded={rules}>
        {({ rules }) => (
          <div class="columns retention">
            <div class="stack">
              <Card title="Try a rule">
                <RuleForm
                  draft={draft}
                  onChange={edit}
                  onSubmit={() => preview(toRequest(draft))}
                />
              </Card>
              <Rules
                rules={rules}
                onEdit={(rule) => edit(toDraft(rule))}
                onRemove={(rule) => preview({ ...readScope(rule), clear: true })}
              />
              <Card title="Expiry">
                <Await loaded={expiring}>{({ expiring }) => <Expiring all={expiring} />}</Await>
              </Card>
            </div>
            <Card title="Preview" class="preview">
              {trial ? (
                <Await loaded={trial}>
                  {(preview) => (
                    <Preview request={trial.request} preview={preview} onSet={finish} />
                  )}
                </Await>
              ) : (
                <Empty>A preview shows what a rule would keep and free. It changes nothing.</Empty>
              )}
            </Card>
          </div>
        )}
      </Await>
    </>
  );
}

interface RulesProps {
  rules: Rule[];
  onEdit: (rule: Rule) => void;
  onRemove: (rule: Rule) => void;
}

function Rules({ rules, onEdit, onRemove }: RulesProps) {
  return (
    <Card title="Rules">
      {rules.length === 0 && <Empty>No rules: every checkpoint stays.</Empty>}
      <ul class="rules">
        {rules.map((rule) => (
          <li key={JSON.stringify(rule.scope)}>
            <div class="grow">
              <strong>For {describeScope(readScope(rule))}</strong>
              <small>{describeRule(rule)}</small>
            </div>
            <button type="button" onClick={() => onEdit(rule)}>
              Edit
            </button>
            <button type="button" onClick={() => onRemove(rule)}>
              Remove…
            </button>
          </li>
        ))}
      </ul>
    </Card>
  );
}

function Preview(props: { request: SetRule; preview: RulePreview; onSet: () => void }) {
  const { request, preview, onSet } = props;
  const [isAsking, setAsking] = useState(false);
  const { keep } = request;
  const label = keep ? "Set the rule" : "Remove the rule";
  const title = `${label} for ${describeScope(request)}`;
  const effect = keep ? describeRule({ ...request, keep }) : "Wider rules take its place.";
  const run = () => post(RULES_PATH, request).then(onSet);
  const unlisted = preview.affected - preview.sandboxes.length;
  return (
    <>
      <Facts
        facts={{
          "Checkpoints kept": formatNumber(preview.keeps),
          Removed: formatNumber(preview.removes),
          "Freed, about": formatBytes(preview.bytes_back),
          "Sandboxes affected": formatNumber(preview.affected),
        }}
      />
      <ul class="strips">
        {preview.sandboxes.map(({ id, name, keeps, removes, kept }) => (
          <li key={id}>
            <a href={linkSandbox(name)}>{name}</a>
            <span class="strip" title="Its checkpoints from the oldest on. The filled ones stay.">
              {kept.map((isKept, at) => (
                <i key={at} class={isKept ? "kept" : ""} />
              ))}
            </span>
            <small>
              keeps {formatNumber(keeps)} of {formatNumber(keeps + removes)}
            </small>
          </li>
        ))}
      </ul>
      {unlisted > 0 && <Empty>And {count(unlisted, "more sandbox", "more sandboxes")}.</Empty>}
      <Expiring all={preview.expiring} />
      <footer class="spread">
        <small>{effect} The figures are those of all rules together.</small>
        <button type="button" class="primary" onClick={() => setAsking(true)}>
          {label}…
        </button>
      </footer>
      {isAsking && (
        <Dialog
          title={`${title}?`}
          action={{ label, isRisky: true, run }}
          onClose={() => setAsking(false)}
        >
          <p>
            {effect} {keep && "It replaces any rule of this scope."}
          </p>
          <p>
            The rules then let {count(preview.removes, "checkpoint")} go. A removal cannot be
            undone.
          </p>
          {preview.expiring?.map((one) => (
            <p key={one.kind}>{describeExpiring(one)}</p>
          ))}
        </Dialog>
      )}
    </>
  );
}
