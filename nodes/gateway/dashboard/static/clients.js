// The connected clients.

import { call } from "./api.js";
import * as ui from "./widgets.js";

const CLIENTS = [
  ui.text("Name", (row) => row.name || `client ${row.id}`, "name"),
  ui.text("User", (row) => row.user || "–"),
  ui.field("Requests/s", "requests_per_s"),
];

export async function clients(parameters) {
  const query = ui.listQuery(parameters, "requests_per_s");
  const page = await call("api/clients", query);
  const missing = page.incomplete.join(", ");
  const content = [
    ui.heading("Clients", ui.input("search", query.search, "Search names and users")),
    ui.warning(missing && `Clients of these nodes may be missing: ${missing}.`),
    ui.listing(CLIENTS, page, query, "No clients to show.", missing),
  ];
  return { content };
}
