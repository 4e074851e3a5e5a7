// Remembers where the other nodes serve this page, for when its own node fails.

import { call } from "./api.js";
import { h } from "./dom.js";

const REFRESH_MS = 60000;

let others = [];
let readAt = -Infinity;

export function rememberNodes() {
  if (performance.now() - readAt < REFRESH_MS) return;
  readAt = performance.now();
  call("api/cluster").then(
    ({ node, nodes }) => {
      // A node that is silent now reports no address, but may be back by then.
      const known = (name) => others.find((one) => one.name === name)?.url;
      others = nodes.map(({ name, url }) => ({ name, url: url ?? known(name) }))
        .filter(({ name, url }) => name !== node && /^https?:/.test(url));
    },
    () => (readAt = -Infinity));
}

/** Links to the present view at the other nodes. */
export const otherNodes = () => others.length > 0 && [" Open this page at ",
  others.map(({ name, url }, index) => [index > 0 && ", ", h("a", { href: `${url}/${location.hash}` }, name)]), "."];
