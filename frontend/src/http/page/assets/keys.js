// Hot keys: those that cost most requests, time and bytes, those that requests wait for, and on request the largest.
//
// Clients choose the names of keys, so a name is only ever set as text.

import { bytes, duration, fetchJson, make, poll, say, set, short, sync } from "./dom.js";

/** A store forgets the result of its scan after a few seconds, so this must be shorter. */
const SCAN_POLL_MS = 1000;

const at = (id) => document.getElementById(id);
const unanswered = (answer) => (answer.missing.length > 0 ? `No answer from ${answer.missing.join(", ")}: the keys led there are missing.` : "");

/** Fetches and draws the lists from now on; `open(id)` is called for a range that is chosen. */
export function followKeys(open) {
  at("find-largest").addEventListener("click", () => findLargest(open));
  poll(() => refresh(open));
}

async function refresh(open) {
  try {
    const answer = await fetchJson("/hot-keys");
    list(at("hottest"), answer.hottest, answer.has_names, open, {
      weight: (key) => key.reads + key.writes,
      metric: (key) => `${short(key.reads)} r · ${short(key.writes)} w`,
      none: "No key stands out.",
    });
    list(at("most-time"), answer.most_time, answer.has_names, open, {
      weight: (key) => key.time_us,
      metric: (key) => duration(key.time_us),
      none: "No key stands out.",
    });
    list(at("most-bytes"), answer.most_bytes, answer.has_names, open, {
      weight: (key) => key.bytes,
      metric: (key) => bytes(key.bytes),
      none: "No key stands out.",
    });
    list(at("waited-for"), answer.waited_for, answer.has_names, open, {
      weight: (key) => key.waited_us,
      metric: (key) => duration(key.waited_us),
      none: "No request has waited for a lock.",
    });
    const hidden = answer.has_names ? "" : "Your role may not read the names of keys.";
    say(at("keys-note"), `The last minute. All but the lock waits is estimated from samples. ${hidden} ${unanswered(answer)}`);
  } catch (error) {
    say(at("keys-note"), `The lists are not up to date: ${error.message}.`);
  }
}

/** Makes all stores scan their data, and shows what they have found until they are done. */
async function findLargest(open) {
  const [button, note] = [at("find-largest"), at("largest-note")];
  set(button, "disabled", true);
  say(note, "Scanning …");
  try {
    for (;;) {
      const answer = await fetchJson("/hot-keys?largest=1");
      list(at("largest"), answer.largest, answer.has_names, open, {
        weight: (key) => key.size_bytes,
        metric: (key) => bytes(key.size_bytes),
        none: "No key was found.",
      });
      say(note, `${answer.done ? `As of ${new Date().toLocaleTimeString()}` : `Not complete yet: ${answer.waits_for}`}. ${unanswered(answer)}`);
      if (answer.done) break;
      await new Promise((resolve) => setTimeout(resolve, SCAN_POLL_MS));
    }
  } catch (error) {
    say(note, `The scan has failed: ${error.message}.`);
  }
  set(button, "disabled", false);
}

/** Rows are kept by rank, because hidden keys can't be told apart. */
function list(parent, keys, hasNames, open, { weight, metric, none }) {
  const rows = keys.length > 0 ? keys.map((key, rank) => ({ key, rank })) : [{ rank: "none" }];
  const choose = (event) => {
    event.preventDefault();
    open(Number(event.currentTarget.dataset.range));
  };
  sync(parent, rows, (row) => row.rank,
    (row) => row.key
      ? make("li", {}, make("code"), make("span", { class: "metric" }), make("small", {}, make("span"), make("a", { onclick: choose })),
        make("div", { class: "meter" }, make("i")))
      : make("li", { class: "none" }, none),
    (item, { key }) => {
      if (!key) return;
      const [name, amount, where, meter] = item.children;
      const unnamed = key.key === "" ? "the empty key" : hasNames ? "an internal entry" : "hidden";
      say(name, key.key || unnamed);
      set(name, "title", key.key);
      set(name, "class", key.key ? null : "none");
      say(amount, metric(key));
      say(where.firstChild, key.range === null ? key.place : `${key.place} · `);
      set(where.lastChild, "hidden", key.range === null);
      set(where.lastChild, "href", `#range=${key.range}`);
      set(where.lastChild, "data-range", key.range);
      say(where.lastChild, `range ${key.range}`);
      set(meter, "--share", (weight(key) / weight(keys[0])).toFixed(3));
    });
}
