// Calls the node's JSON routes, as the signed-in user.

const TIMEOUT_MS = 7000; // longer than a node waits for a quorum

/** `status` is 0 if the node did not respond. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const token = () => sessionStorage.getItem("token");

export async function call(path, query = {}, method = "GET") {
  let response, body;
  try {
    response = await fetch(`${path}?${new URLSearchParams(query)}`, {
      method,
      headers: token() ? { Authorization: `Bearer ${token()}` } : {},
      signal: AbortSignal.timeout(method === "GET" ? TIMEOUT_MS : 10 * TIMEOUT_MS),
    });
    body = await response.json();
  } catch {
    throw new ApiError(0, `The node at ${location.host} is unreachable`);
  }
  if (!response.ok) throw new ApiError(response.status, body.message);
  return body;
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
