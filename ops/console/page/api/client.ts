// Requests to the API, with the token of `tidepool console`.

const TOKEN_KEY = "tidepool-token";
const TOKEN_PREFIX = "#token=";
const UNAUTHORIZED = 401;
export const DENIED = 403;
export const NOT_FOUND = 404;

/** A failed request. Its status is 0 if no response has said how it ended. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly status = 0,
  ) {
    super(message);
  }

  get lacksToken(): boolean {
    return this.status === UNAUTHORIZED;
  }
}

export type Parameters = Record<string, string | number | undefined>;

export function addQuery(path: string, parameters: Parameters): string {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined && value !== "") query.set(name, String(value));
  }
  return query.toString() ? `${path}?${query}` : path;
}

export function sandboxPath(sandbox: string, below = "", parameters: Parameters = {}): string {
  return addQuery(`/v1/sandboxes/${encodeURIComponent(sandbox)}${below}`, parameters);
}

/** Moves a token from the address into the storage. Returns whether there was one. */
export async function adoptToken(): Promise<boolean> {
  if (!location.hash.startsWith(TOKEN_PREFIX)) return false;
  const token = location.hash.slice(TOKEN_PREFIX.length);
  history.replaceState(null, "", "#/");
  // Any page can open a link with a wrong token. That must not replace the right one.
  const headers = { authorization: `Bearer ${token}` };
  const response = await fetch("/healthz", { headers }).catch(() => undefined);
  if (response && response.status !== UNAUTHORIZED) localStorage.setItem(TOKEN_KEY, token);
  return true;
}

async function send(path: string, options: RequestInit): Promise<string> {
  const token = localStorage.getItem(TOKEN_KEY);
  const headers = new Headers(options.headers);
  if (token) headers.set("authorization", `Bearer ${token}`);
  let response: Response;
  let text: string;
  try {
    response = await fetch(path, { ...options, headers });
    text = await response.text();
  } catch {
    throw new ApiError("no response; check that `tidepool console` and a host are running");
  }
  if (response.ok) return text;
  const isJson = response.headers.get("content-type") === "application/json";
  throw new ApiError(isJson ? JSON.parse(text).message : text, response.status);
}

export async function get<T>(path: string, signal: AbortSignal): Promise<T> {
  return JSON.parse(await send(path, { signal }));
}

function sendJson(path: string, body: unknown): Promise<string> {
  const headers = { "content-type": "application/json" };
  return send(path, { method: "POST", headers, body: JSON.stringify(body) });
}

export async function post<T>(path: string, body: unknown): Promise<T> {
  return JSON.parse(await sendJson(path, body));
}

/** Sends a long request, whose last line has the result. */
export async function work<T>(path: string, body: unknown): Promise<T> {
  const lines = (await sendJson(path, body)).split("\n");
  const last = JSON.parse(lines.at(-2) ?? "{}");
  if (last.type === "done") return last.result;
  throw new ApiError(last.error?.message ?? "the host was lost before the result; try again");
}

export function toApiError(error: unknown): ApiError {
  return error instanceof ApiError ? error : new ApiError(String(error));
}
