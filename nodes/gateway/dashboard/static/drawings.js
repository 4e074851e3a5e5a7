// SVG drawings: time series, the partition ring and the wait-for graph.

import { h } from "./dom.js";
import { age, client, compact } from "./format.js";
import { url } from "./route.js";

const color = (index) => (index < 0 ? "bad" : `color${index % 7}`);
export const swatch = (index, label) => h(`span.swatch.${color(index)}`, label);
const label = (x, y, anchor, text) => h("text", { x, y, "text-anchor": anchor }, text);
const cut = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

/** `series` maps a field of the samples to its name. */
export function chart(title, samples, series) {
  const keys = Object.keys(series);
  const peak = Math.max(1, ...samples.flatMap((sample) => keys.map((key) => sample[key])));
  const unit = 10 ** Math.floor(Math.log10(peak));
  const top = Math.ceil(peak / unit) * unit;
  const minutes = Math.max(1, Math.ceil((samples[0]?.age ?? 0) / 60));
  const x = (seconds) => 515 - (475 * seconds) / (60 * minutes);
  const y = (value) => 120 - (110 * value) / top;
  const line = (key, index) => {
    const d = `M${samples.map((sample) => `${x(sample.age)},${y(sample[key])}`).join("L")}h0`;
    return h(`g.${color(index)}`,
      h("path.area", { d: `${d}V120H${x(samples[0].age)}` }), h("path.line", { d }));
  };
  return [
    h("svg", { viewBox: "0 0 520 142", role: "img", "aria-label": title },
      [0, top / 2, top].map((value) => [
        h("path.grid", { d: `M40,${y(value)}H515` }),
        label(33, y(value) + 4, "end", compact(value)),
      ]),
      label(40, 138, "start", `${minutes} min ago`),
      label(515, 138, "end", "now"),
      samples.length > 0 && keys.map(line)),
    h("div.legend", keys.map((key, index) =>
      swatch(index, `${series[key]} ${compact(samples.at(-1)?.[key])}`))),
  ];
}

/** An arc per partition in its leader's colour, with a dot for each other replica. */
export function ring(partitions, nodes) {
  const colorOf = (name) =>
    color(nodes.findIndex((node) => node.name === name && node.role !== "unreachable"));
  const point = (position, radius) => {
    const angle = (2 * Math.PI * position) / partitions.length;
    return [radius * Math.sin(angle), -radius * Math.cos(angle)];
  };
  const segment = ({ number, leader, replicas, learners, moving }, index) => {
    const [from, middle, to] = [0.04, 0.5, 0.96].map((part) => point(index + part, 105));
    const [x, y] = point(index + 0.5, 127);
    const dot = (name, depth) => {
      const [cx, cy] = point(index + 0.5, 85 - 13 * depth);
      return h(`circle.${colorOf(name)}.${learners.includes(name) ? "hollow" : ""}`, { cx, cy, r: 4 });
    };
    return h("g",
      h("title", `Partition ${number}: led by ${leader ?? "no node"}, on ${replicas.join(", ")}`),
      h(`path.arc.${colorOf(leader)}.${moving ? "dashed" : ""}`,
        { d: `M${from}A105,105 0 0 1 ${middle}A105,105 0 0 1 ${to}` }),
      partitions.length <= 36 && label(x, y + 4, "middle", number),
      [...replicas, ...learners].filter((name) => name !== leader).map(dot));
  };
  return h("svg.ring", { viewBox: "-140 -140 280 280", role: "img", "aria-label": "Hash ring" },
    partitions.map(segment), label(0, -4, "middle", "arc: leader"),
    label(0, 12, "middle", "dot: replica"));
}

const BOX = { width: 180, height: 42, column: 370, row: 54 };

/** Place each owner to the right of one that it waits for, so the causes are leftmost. */
function layout(edges) {
  const places = new Map();
  let row = 0;
  function place(claim, column) {
    if (places.has(claim.owner)) return;
    const first = row;
    places.set(claim.owner, { claim, x: 1 + column * BOX.column, y: 1 + row * BOX.row });
    for (const edge of edges) if (edge.blocker.owner === claim.owner) place(edge.waiter, column + 1);
    if (row === first) row += 1;
  }
  for (const { blocker } of edges) if (!isWaiting(edges, blocker)) place(blocker, 0);
  for (const { blocker } of edges) place(blocker, 0); // cycles
  return places;
}

const isWaiting = (edges, { owner }) => edges.some((edge) => edge.waiter.owner === owner);

export function waitGraph(all) {
  // Queue order matters only for a waiter that no holder blocks.
  const held = all.filter((edge) => !edge.queued);
  const edges = all.filter((edge) => !edge.queued || !isWaiting(held, edge.waiter));
  const places = layout(edges);
  const arrow = ({ waiter, blocker, lock, queued }) => {
    const [from, to] = [places.get(waiter.owner), places.get(blocker.owner)];
    const [x, y, start] = [to.x + BOX.width, to.y + BOX.height / 2, from.y + BOX.height / 2];
    const d = `M${from.x},${start}H${x + 44}C${x + 20},${start} ${x + 36},${y} ${x + 10},${y}H${x}`;
    return h("g.edge", { onclick: () => location.assign(url("lock", { name: lock })) },
      h("title", `${client(waiter)} waits for ${client(blocker)} on ${lock}`),
      h(queued ? "path.dashed" : "path", { d: `${d}m7,-4l-7,4l7,4` }),
      // Several edges may leave one waiter; their labels would overlap.
      edges.find((edge) => edge.waiter.owner === waiter.owner).blocker === blocker &&
        label(from.x - 8, start - 6, "end", cut(lock, 22)));
  };
  const box = ({ claim, x, y }) => {
    const waits = isWaiting(edges, claim);
    return h(waits ? "g.owner.warn" : "g.owner.color0",
      h("title", `${client(claim)}, session ${claim.session}`),
      h("rect", { x, y, width: BOX.width, height: BOX.height, rx: 7 }),
      h("text.strong", { x: x + 10, y: y + 18 }, cut(client(claim), 21)),
      label(x + 10, y + 34, "start", `${waits ? "waiting" : "holding"} for ${age(claim)}`));
  };
  const boxes = [...places.values()];
  const width = Math.max(...boxes.map(({ x }) => x)) + BOX.width + 1;
  const height = Math.max(...boxes.map(({ y }) => y)) + BOX.height + 1;
  return h("div.scroll.graph", { tabindex: 0 },
    h("svg", { width, height, "aria-label": "Wait-for graph" }, edges.map(arrow), boxes.map(box)));
}
