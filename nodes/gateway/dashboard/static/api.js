// Calls the node's JSON routes, as the signed-in user.

const TIMEOUT_MS = 7000; // longer than a node waits for a quorum

/** `status` is 0 if the node did not respond. `code` is the name of the node's error. */
export class ApiError extends Error {
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

export const token = () => sessionStorage.getItem("token");

export async function call(path, query = {}, method = "GET") {
  const given = Object.entries(query).filter(([, value]) => value !== undefined);
  const timeoutMs = method === "GET" ? TIMEOUT_MS : 10 * TIMEOUT_MS;
  let response, body;
  try {
    response = await fetch(`${path}?${new URLSearchParams(given)}`, {
      method,
      headers: token() ? { Authorization: `Bearer ${token()}` } : {},
      signal: AbortSignal.timeout(timeoutMs),
    });
    body = await response.json();
  } catch ({ name }) {
    const problem = name === "TimeoutError" ? `has not responded within ${timeoutMs / 1000} s` : "is unreachable";
    throw new ApiError(0, `The node at ${location.host} ${problem}`);
  }
  if (!response.ok) throw new ApiError(response.status, body.message, body.error);
  return body;
}

export const PATIENCE_MS = 500;
/** Figures that have not been refreshed for this long are marked as old. */
export const OLD_MS = 6000;
const slowCalls = new Map(); // by path

/**
 * Like `call`, for a listing that a partition without a leader delays, and that must not delay the
 * rest of a view. It soon returns the last `response`, or null if there is none. If that is old,
 * `oldSince` is its time.
 */
export async function callBriefly(path, query) {
  const asked = JSON.stringify([token(), query]);
  if (slowCalls.get(path)?.asked !== asked) slowCalls.set(path, { asked, response: null });
  const slow = slowCalls.get(path);
  slow.request ??= call(path, query).catch(() => null)
    .then((response) => Object.assign(slow, { response, at: Date.now(), request: null }));
  await Promise.race([slow.request, new Promise((resolve) => setTimeout(resolve, PATIENCE_MS))]);
  return { response: slow.response, oldSince: slow.response && Date.now() - slow.at > OLD_MS && slow.at };
}

/** Only decides which buttons are enabled. The nodes enforce the rules. */
export function mayWriteQueue(user, name) {
  const patterns = user.rules.flatMap((rule) => rule.match(/^queue:(.*):write$/is)?.[1] ?? []);
  return user.admin || patterns.some((pattern) => matches(pattern, name));
}

function matches(pattern, name) {
  const [first, ...parts] = pattern.split("*");
  if (!parts.length) return name === first;
  const last = parts.pop();
  let position = first.length;
  for (const part of parts) {
    position = name.indexOf(part, position);
    if (position < 0) return false;
    position += part.length;
  }
  return name.startsWith(first) && name.slice(position).endsWith(last);
}
