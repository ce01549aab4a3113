// The size and load of each database and table, and the load of each user.

import { bytes, duration, fetchJson, make, number, poll, say, sync } from "./dom.js";

const at = (id) => document.getElementById(id);

/** Fetches and draws the tables from now on. */
export function followTenants() {
  poll(refresh);
}

async function refresh() {
  try {
    const { databases, tables, users, missing } = await fetchJson("/databases");
    const tenant = (title, it, unset) => [
      title, number(it.keys), bytes(it.bytes), it.maxmemory === null ? unset : it.maxmemory ? bytes(it.maxmemory) : "none", it.policy || "–",
      number(it.answered.requests), ...[it.p50_us, it.p99_us].map((us) => (us ? duration(us) : "–")), number(it.answered.errors), number(it.evictions),
    ];
    fill(at("tenants"), [
      ...Object.entries(databases).map(([db, it]) => tenant(`database ${db} ${it.name}`, it, "shared")),
      ...Object.values(tables).map((it) => tenant(`table ${it.name}`, it, "–")),
    ]);
    fill(at("users"), Object.entries(users).map(([name, it]) => [
      name || "all (your role may not read names)", number(it.requests), bytes(it.bytes), it.requests_max ? number(it.requests_max) : "–",
      it.bytes_max ? bytes(it.bytes_max) : "–", it.throttled_ms ? duration(it.throttled_ms * 1000) : "–",
    ]));
    const lacking = missing.length > 0 ? ` No answer from ${missing.join(", ")}: the data and requests there are missing.` : "";
    say(at("tenants-note"), `Requests of the last minute. Evictions and throttled time are totals. Limits count for each node.${lacking}`);
  } catch (error) {
    say(at("tenants-note"), `The tables are not up to date: ${error.message}.`);
  }
}

function fill(body, rows) {
  sync(body, rows, (row) => row[0],
    (row) => make("tr", {}, row.map((_, column) => make("td", { class: column > 0 && "n" }))),
    (element, row) => row.forEach((text, column) => say(element.children[column], text)));
}
