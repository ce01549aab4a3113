// The history of health: which checks have failed when, and which nodes were down or restarted.

import { age, count, fetchJson, make, moment, number, poll, say, set, sync } from "./dom.js";
import { runbook, TONES } from "./work.js";

const LISTED = 8;
/** These are events of nodes, and no checks. */
const WITHOUT_RUNBOOK = ["node-restarted", "node-crashed", "node-paused", "cluster-stopped"];

const at = (id) => document.getElementById(id);

let events = [];
let showsAll = false;

/** Fetches and draws the history from now on. */
export function followHistory() {
  at("history-all").addEventListener("click", () => {
    showsAll = !showsAll;
    draw();
  });
  poll(refresh);
}

/** How long an event has lasted; empty for a moment. */
function length(event) {
  const ms = event.until_ms - event.began_ms;
  const span = ms < 1000 ? "under 1 s" : age(ms);
  if (event.times > 1) return `${number(event.times)} times in ${span}`;
  if (event.is_upper_bound) return `at most ${span}`;
  return ms === 0 ? "" : span;
}

/** Says what the last incident was, below the headline. Returns a sentence for the headline; empty if there was no incident. */
export function drawIncident(cluster) {
  const event = cluster.last_incident;
  set(at("incident"), "hidden", !event);
  if (!event) return "";
  set(at("incident"), "data-tone", TONES[event.severity]);
  const when = [moment(event.began_ms), length(event)].filter(Boolean).join(", ");
  say(at("incident").firstElementChild, `Last incident: ${event.check} (${when}): ${event.facts}.`);
  const ago = age(Math.max(0, cluster.source.taken_ms - event.until_ms));
  return `${event.severity === "critical" ? "An outage" : "An incident"} ended ${ago} ago.`;
}

async function refresh() {
  try {
    ({ events } = await fetchJson("/health/history"));
    say(at("history-note"), events.length > 0 ? "" : "No check has failed, and no node was restarted.");
  } catch (error) {
    say(at("history-note"), `The history is not up to date: ${error.message}.`);
  }
  draw();
}

function draw() {
  const key = (event) => `${event.check} ${event.store} ${event.began_ms}`;
  // Later warnings must not hide an outage.
  const outages = events.filter((event) => event.severity === "critical").slice(0, LISTED / 2);
  const listed = events.filter((event, i) => showsAll || i < LISTED || outages.includes(event));
  sync(at("history-events"), listed, key,
    (event) => make("li", {},
      make("time"), make("span", { class: "lasted" }),
      make("b", {}, WITHOUT_RUNBOOK.includes(event.check) ? event.check : runbook(event.check, event.check)), make("span", { class: "what" })),
    (element, event) => {
      const [began, lasted, , what] = element.children;
      set(element, "data-tone", event.severity === "warning" ? "mild" : TONES[event.severity]);
      set(element, "data-ongoing", event.is_ongoing);
      set(element, "title", `${event.severity}${event.is_ongoing ? "" : `, until ${moment(event.until_ms)}`}`);
      say(began, moment(event.began_ms));
      say(lasted, event.is_ongoing ? `ongoing${event.times > 1 ? `, ${number(event.times)} times` : ""}` : length(event));
      const unnamed = event.nodes.some((node) => !event.facts.includes(node));
      say(what, event.facts + (unnamed ? ` (${event.store === null ? "down: " : ""}${event.nodes.join(", ")})` : ""));
    });
  set(at("history-all"), "hidden", !showsAll && listed.length === events.length);
  say(at("history-all"), showsAll ? "Show fewer" : `Show all ${count(events.length, "event")}`);
}
