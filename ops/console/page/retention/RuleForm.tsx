// The form for one retention rule.

import { type Draft, PATTERNS } from "./rules";

const SCOPES: Record<Draft["scope"], [name: string, example: string]> = {
  all: ["All sandboxes", ""],
  label: ["A label", "tier=test"],
  sandbox: ["One sandbox", "name"],
  team: ["A team", "name"],
  domain: ["A domain", "name"],
};

const FIELDS = [
  ["last", "Last", `all|${PATTERNS.count}`, "A number, or all"],
  ["within", "Within", PATTERNS.span, "A time such as 90m, 12h or 7d"],
  ["hourly", "Hourly", PATTERNS.count, "A number"],
  ["daily", "Daily", PATTERNS.count, "A number"],
  ["weekly", "Weekly", PATTERNS.count, "A number"],
] as const;

interface Props {
  draft: Draft;
  onChange: (draft: Draft) => void;
  onSubmit: () => void;
}

export function RuleForm({ draft, onChange, onSubmit }: Props) {
  const change = (changes: Partial<Draft>) => onChange({ ...draft, ...changes });
  const submit = (event: Event) => {
    event.preventDefault();
    onSubmit();
  };
  return (
    <form class="rule-form" onSubmit={submit}>
      <div class="fields">
        <label class="field">
          Applies to
          <select
            value={draft.scope}
            onChange={(event) =>
              change({ scope: event.currentTarget.value as Draft["scope"], expire: undefined })
            }
          >
            {Object.entries(SCOPES).map(([scope, [name]]) => (
              <option key={scope} value={scope}>
                {name}
              </option>
            ))}
          </select>
        </label>
        {draft.scope !== "all" && (
          <label class="field">
            Which
            <input
              required
              value={draft.target}
              placeholder={SCOPES[draft.scope][1]}
              pattern={draft.scope === "label" ? PATTERNS.label : ".+"}
              onInput={(event) => change({ target: event.currentTarget.value })}
            />
          </label>
        )}
      </div>
      <div class="fields">
        {FIELDS.map(([name, label, pattern, title]) => (
          <label key={name} class="field">
            {label}
            <input
              value={draft[name]}
              pattern={pattern}
              title={title}
              placeholder={name === "within" ? "e.g. 7d" : "0"}
              onInput={(event) => change({ [name]: event.currentTarget.value })}
            />
          </label>
        ))}
      </div>
      <small>
        A sandbox always keeps its newest checkpoint, those that forks began with, and those kept on
        request.
      </small>
      <div class="spread">
        <label class="check">
          <input
            type="checkbox"
            checked={draft.auto}
            onChange={() => change({ auto: !draft.auto })}
          />
          The store applies it by itself
        </label>
        <button type="submit" class="primary">
          Preview
        </button>
      </div>
    </form>
  );
}
