// What needs attention, and what is done about it: operators, schedulers, settings.

import { age, count, make, say, set, sync } from "./dom.js";

const LISTED_MAX = 12;
const NAMED_MAX = 12;

/** The colour of each severity. */
export const TONES = { ok: "good", warning: "warn", urgent: "warn", critical: "bad" };

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/** A link to the runbook of a check, which this store serves. */
export const runbook = (check, text) => make("a", { href: `/runbooks/${encodeURIComponent(check)}` }, text);

/** The checks that name each range: `Map(id → {tone, notes})`. The worst one comes first, and gives the tone. */
export function findingsByRange(cluster) {
  const findings = new Map(cluster.ranges.map((range) => [range.id, { tone: "good", notes: [] }]));
  for (const check of cluster.checks) {
    for (const found of check.ranges.map((id) => findings.get(id)).filter(Boolean)) {
      if (found.notes.length === 0) found.tone = TONES[check.severity];
      found.notes.push(check.name);
    }
  }
  return findings;
}

export function drawAttention(cluster, open) {
  const items = cluster.checks.map((check, at) => ({
    key: `${check.name} ${at}`,
    check: check.name,
    tone: TONES[check.severity],
    text: `${check.name} (${check.severity}): ${check.facts}`,
    ranges: check.ranges,
    advice: `Clients feel: ${check.clients}. To mend it: ${check.remedy}.`,
  }));
  if (items.length === 0) items.push({ key: "none", tone: "good", text: cluster.last_incident ? "All checks pass now. The history below shows what has failed." : "All checks pass.", ranges: [], advice: "" });
  sync(document.getElementById("attention"), items, (item) => item.key,
    (item) => make("li", {}, make("div", {}, make("span"), make("span", { class: "quiet" }), make("div", { class: "quiet" })),
      item.check && runbook(item.check, "Runbook")),
    (element, item) => {
      set(element, "data-tone", item.tone);
      const [text, where, advice] = element.firstChild.children;
      say(text, item.text);
      // Commands stand between backticks.
      const parts = item.advice.split("`").map((words, at) => ({ words, at }));
      sync(advice, parts, (part) => part.at, (part) => make(part.at % 2 ? "code" : "span"), (child, part) => say(child, part.words));
      sync(where, named(item.ranges), (part) => part.key, (part) => part.id ? link(part.id, open) : make("span"), (child, part) => {
        if (!part.id) say(child, part.text);
      });
    });
}

/** " · range 3, 7, … and 20 more", the numbers as links. */
function named(ranges) {
  if (ranges.length === 0) return [];
  const parts = [{ key: "head", text: ranges.length === 1 ? ` · range ` : ` · ${ranges.length} ranges: ` }];
  ranges.slice(0, NAMED_MAX).forEach((id, at) => {
    if (at > 0) parts.push({ key: `, ${id}`, text: ", " });
    parts.push({ key: id, id });
  });
  if (ranges.length > NAMED_MAX) parts.push({ key: "tail", text: " …" });
  return parts;
}

const link = (id, open, text = String(id)) =>
  make("a", { href: `#range=${id}`, onclick: (event) => { event.preventDefault(); open(id); } }, text);

export function drawWork(cluster, open) {
  const running = cluster.operators.filter((operator) => operator.state === "running");
  const done = cluster.operators.filter((operator) => operator.state !== "running").reverse();
  const first = running.slice(0, LISTED_MAX);
  if (running.length > LISTED_MAX) first.push({ id: "more", none: `and ${count(running.length - LISTED_MAX, "more", "more")}` });
  for (const { table, index, items, percent } of cluster.backfills) {
    first.push({ id: `${table}/${index}`, none: `Filling index ${index} of table ${table}: ${percent} %, ${count(items, "item")}` });
  }
  list("running", first, cluster.known ? "Nothing is under way." : "Not known without a leader.", open);
  list("done", done.slice(0, 8), cluster.known ? "Nothing since this leader took over." : "Not known without a leader.", open);

  // A scheduler is idle unless it has an operator under way, or was turned off.
  const isIdle = (scheduler) => scheduler.enabled && !running.some((operator) => operator.scheduler === scheduler.name);
  const idle = cluster.schedulers.filter(isIdle);
  const none = !cluster.known ? "Not known without a leader." : idle.length > 0 ? "All are idle." : "No scheduler has run yet.";
  drawSchedulers(document.getElementById("schedulers"), cluster.schedulers.filter((scheduler) => !isIdle(scheduler)), none);
  const folded = document.getElementById("idle");
  set(folded, "hidden", idle.length === 0);
  say(folded.firstElementChild, `${count(idle.length, "idle scheduler")}, and why they do nothing`);
  drawSchedulers(folded.lastElementChild, idle, "");

  const settings = cluster.settings.flatMap((setting) => [
    { key: `${setting.name}-n`, tag: "dt", text: setting.name },
    { key: `${setting.name}-v`, tag: "dd", text: setting.value, changed: setting.value !== setting.default },
    { key: `${setting.name}-h`, tag: "dd", class: "help", text: setting.help + (setting.value === setting.default ? "" : ` (default: ${setting.default})`) },
  ]);
  set(document.getElementById("settings"), "hidden", settings.length === 0);
  sync(document.querySelector(".settings"), settings, (line) => line.key, (line) => make(line.tag), (element, line) => {
    set(element, "class", line.class ?? (line.changed ? "changed" : null));
    say(element, line.text);
  });
}

function drawSchedulers(parent, schedulers, none) {
  const lines = schedulers.flatMap((scheduler) => [
    { key: `${scheduler.name}-t`, tag: "dt", text: scheduler.name + (scheduler.enabled ? "" : " (off)") },
    { key: `${scheduler.name}-d`, tag: "dd", text: scheduler.reasons.join("; ") || "nothing to say" },
  ]);
  if (lines.length === 0) lines.push({ key: "none", tag: "dd", text: none });
  sync(parent, lines, (line) => line.key, (line) => make(line.tag), (element, line) => say(element, line.text));
}

const OUTCOMES = { done: null, failed: "bad", "timed-out": "bad", cancelled: "warn" };

function list(id, operators, none, open) {
  const items = operators.length > 0 ? operators : [{ id: "none", none }];
  sync(document.getElementById(id), items, (operator) => operator.id,
    (operator) => operator.none ? make("li", { class: "none" }) : make("li", {},
      make("div", { class: "what" }, make("span"), make("span", { class: "outcome" }), make("time")),
      make("div", { class: "why" })),
    (item, operator) => {
      if (operator.none) return say(item, operator.none);
      const [what, outcome, when] = item.firstChild.children;
      if (!what.firstChild) {
        what.append(link(operator.range, open, `range ${operator.range}`), make("span"));
      }
      say(what.lastChild, `: ${operator.goal}`);
      const steps = operator.steps.filter((step) => step.done).length;
      say(outcome, operator.state === "running" ? (steps > 0 ? count(steps, "step done", "steps done") : "") : operator.state);
      set(outcome, "data-tone", OUTCOMES[operator.state] ?? null);
      say(when, operator.ended_ms_ago === null ? `for ${age(operator.age_ms)}` : `${age(operator.ended_ms_ago)} ago`);
      const last = operator.steps.at(-1);
      const now = operator.state === "running" && last && !last.done ? `now: ${last.step}${last.error ? ` (${last.error})` : ""}` : "";
      say(item.lastChild, [`${operator.scheduler}: ${operator.reason}`, now, operator.detail].filter(Boolean).join(" · "));
    });
}
