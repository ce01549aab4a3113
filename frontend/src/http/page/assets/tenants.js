// The size and load of each database and table, the load of each user, and the debts that writes have left.

import { bytes, duration, fetchJson, hitRate, make, number, poll, say, set, sync } from "./dom.js";

const DEBTS_MAX = 20;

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
      hitRate(it.hits, it.misses),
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
    say(at("tenants-note"), `Requests of the last minute. The hit rate is the share of the keys that reads have found in it. Evictions and throttled time are totals. Limits count for each node.${lacking}`);
  } catch (error) {
    say(at("tenants-note"), `The tables are not up to date: ${error.message}.`);
  }
}

/** The debts of all stores, the largest multiple of its bound first. */
export function drawDebts(cluster) {
  const debts = cluster.stores.flatMap((store) => store.debts.map((debt) => ({ ...debt, store: store.name, share: debt.size / debt.bound })));
  const amount = (n, unit) => (unit === "bytes" ? bytes(n) : unit === "ms" ? duration(n * 1000) : `${number(n)} ${n === 1 ? unit.replace(/s$/, "") : unit}`);
  fill(at("debts"), debts.sort((a, b) => b.share - a.share).slice(0, DEBTS_MAX).map((it) => [
    `${it.kind}${it.tenant === "all" ? "" : ` of ${it.tenant}`} on ${it.store}`, amount(it.size, it.unit), amount(it.bound, it.unit),
    `${number(Math.round(100 * it.share))} %`, it.delay_ns ? duration(it.delay_ns / 1000) : "–",
  ]));
  set(at("debts-table"), "hidden", debts.length === 0);
  const none = cluster.known ? "No store has a debt." : "Not known without a leader.";
  say(at("debts-note"), debts.length > 0 ? "Writes leave debts to the background. Beyond its bound, a debt delays the writes that cause it." : none);
}

function fill(body, rows) {
  sync(body, rows, (row) => row[0],
    (row) => make("tr", {}, row.map((_, column) => make("td", { class: column > 0 && "n" }))),
    (element, row) => row.forEach((text, column) => say(element.children[column], text)));
}
