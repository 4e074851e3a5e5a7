// The topics that have subscribers.

import { call } from "./api.js";
import { number } from "./format.js";
import * as ui from "./widgets.js";

const TOPICS = [
  ui.text("Name", (row) => ui.name(row.name), "name"),
  ui.field("Subscribed clients", "subscribers"),
  ui.field("Published", "published"),
  ui.field("Sent to clients", "delivered"),
  ui.field("Dropped by nodes", "dropped", (count) => count && ui.badge(number(count), "bad")),
];

export async function topics(parameters) {
  const query = ui.listQuery(parameters, "subscribers");
  const page = await call("api/topics", query);
  const missing = page.incomplete.join(", ");
  const content = [
    ui.heading("Topics", ui.input("search", query.search, "Search topics")),
    ui.warning(missing && `Topics may be missing. These nodes are silent, or have over 200: ${missing}.`),
    ui.listing(TOPICS, page, query, "No topic has a subscriber.", missing),
    ui.note("A client counts once for all its subscriptions to a topic, and so does a node for all its "
      + "HTTP subscribers. The nodes do not see what a subscriber drops from its own full buffer."),
  ];
  return { content };
}
