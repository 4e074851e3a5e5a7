// The topics that have subscribers.

import { call } from "./api.js";
import { number } from "./format.js";
import * as ui from "./widgets.js";

const TOPICS = [
  ui.text("Name", (row) => ui.name(row.name), "name"),
  ui.field("Subscribers", "subscribers"),
  ui.field("Published", "published"),
  ui.field("Delivered", "delivered"),
  ui.field("Dropped", "dropped", (count) => count && ui.badge(number(count), "bad")),
];

export async function topics(parameters) {
  const query = ui.listQuery(parameters, "subscribers");
  const page = await call("api/topics", query);
  const missing = page.incomplete.join(", ");
  const content = [
    ui.heading("Topics", ui.input("search", query.search, "Search topics")),
    ui.warning(missing && `Topics may be missing. These nodes are silent, or have over 200: ${missing}.`),
    ui.listing(TOPICS, page, query, "No topic has a subscriber."),
  ];
  return { content };
}
