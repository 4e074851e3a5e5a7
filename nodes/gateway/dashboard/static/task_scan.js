// Looks for a task by its framework's id or key. That may read the whole queue, in many requests,
// so it goes on in the background, and a refresh of the page does not begin it again.

import { PATIENCE_MS } from "./api.js";
import { PAGE, read } from "./messages.js";
import { current } from "./route.js";

const REST = 20; // A scan is repeated after so many times its duration.

let scan = {};

async function run(own, isAsked) {
  const startedAt = performance.now();
  const ids = [];
  let after;
  try {
    do {
      const page = await read(own.name, { task: own.text.trim(), after });
      ids.push(...page.items.map(({ id }) => id));
      own.ids = [...new Set([...ids, ...own.ids])].slice(0, PAGE);
      after = page.next;
    } while (after && ids.length < PAGE && scan === own && isAsked());
    const isWhole = !after || ids.length >= PAGE;
    Object.assign(own, { isWhole, error: null, repeatAt: performance.now() + isWhole * REST * (performance.now() - startedAt) });
  } catch (error) {
    Object.assign(own, { error, repeatAt: 0 });
  }
}

/** The ids of the messages that were found so far, and whether that `isWhole`. */
export async function scanned(name, text) {
  if (scan.name !== name || scan.text !== text) scan = { name, text, ids: [], repeatAt: 0 };
  const own = scan;
  if (performance.now() >= own.repeatAt) {
    own.repeatAt = Infinity;
    own.running = run(own, () => current().query.name === name && current().query.find === text);
  }
  await Promise.race([own.running, new Promise((resolve) => setTimeout(resolve, PATIENCE_MS))]);
  if (own.error) throw own.error;
  return own;
}
