// The slowest commands and the busiest clients of all nodes' Redis frontends.
//
// Clients choose their names and arguments, so these are only ever set as text.

import { age, bytes, duration, fetchJson, make, poll, say, set, short, sync } from "./dom.js";

const at = (id) => document.getElementById(id);
const joined = (separator, ...parts) => parts.filter(Boolean).join(separator);

/** Fetches and draws the lists from now on. */
export function followClients() {
  poll(refresh);
}

async function refresh() {
  try {
    const answer = await fetchJson("/clients");
    list(at("slowest"), "No command was slow.", answer.slowest.map((it) => ({
      title: joined(" ", it.command, ...it.args),
      detail: joined(" · ", `${age(Math.max(0, Date.now() - it.at_ms))} ago at ${it.node}`, it.name || it.address),
      weight: it.took_us,
    })), duration);
    const client = (it, weight) => ({
      title: joined(" ", it.name, it.address) || "hidden",
      detail: joined(" · ", `at ${it.node}`, it.user && `user ${it.user}`),
      weight,
    });
    list(at("client-commands"), "No client has sent a command.", answer.most_commands.map((it) => client(it, it.commands)), short);
    list(at("client-bytes"), "No client has sent a command.", answer.most_bytes.map((it) => client(it, it.received_bytes + it.sent_bytes)), bytes);
    say(at("clients-note"), joined(" ",
      "Slow commands of the last hour, and clients of the last minute. Connections with the same host, name and user count as one client.",
      !answer.has_names && "Your role may not read keys, addresses and names.",
      answer.missing.length > 0 && `No answer from ${answer.missing.join(", ")}: the clients there are missing.`));
  } catch (error) {
    say(at("clients-note"), `The lists are not up to date: ${error.message}.`);
  }
}

/** Rows are kept by rank. `metric` writes a row's weight. */
function list(parent, none, rows, metric) {
  const ranked = rows.length > 0 ? rows.map((row, rank) => ({ row, rank })) : [{ rank: "none" }];
  sync(parent, ranked, (it) => it.rank,
    (it) => it.row
      ? make("li", {}, make("code"), make("span", { class: "metric" }), make("small"), make("div", { class: "meter" }, make("i")))
      : make("li", { class: "none" }, none),
    (item, { row }) => {
      if (!row) return;
      const [title, amount, detail, meter] = item.children;
      say(title, row.title);
      set(title, "title", row.title);
      say(amount, metric(row.weight));
      say(detail, row.detail);
      set(meter, "--share", (row.weight / rows[0].weight).toFixed(3));
    });
}
