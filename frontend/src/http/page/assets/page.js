// The status page: hears of the cluster by server-sent events, and draws what it heard.
//
// Honest about what it does not know: a connection that is gone, a snapshot that grows old, a
// placement driver without a leader are said at the top, and what stands below them is dimmed.

import { age, bytes, count, make, moment, name, number, say, set, short, sync } from "./dom.js";
import { drawStores } from "./stores.js";
import { drawKeyspace, drawTable } from "./keyspace.js";
import { followClients } from "./clients.js";
import { drawIncident, followHistory } from "./history.js";
import { followKeys } from "./keys.js";
import { drawDebts, followTenants } from "./tenants.js";
import { followTimeline } from "./timeline.js";
import { focusRange, showRange } from "./range.js";
import { drawAttention, drawWork, findingsByRange, sentence, TONES } from "./work.js";

/** Longer than the store's longest turn. */
const STALE_MS = 12_000;
const HISTORY = 60;

const at = (id) => document.getElementById(id);
const history = { reads: [], writes: [] };
let cluster = null;
let heard = 0;
let taken = null;
let failure = null;
let broken = false;
let chosen = null;

function hear(page) {
  cluster = {
    ...page,
    leader: page.source.placement_leader,
    known: page.source.seen_by === "placement-driver",
  };
  cluster.findings = findingsByRange(cluster);
  const sum = (metric) => cluster.ranges.reduce((all, range) => all + range[metric], 0);
  for (const metric of ["reads", "writes"]) {
    history[metric].push(sum(metric));
    if (history[metric].length > HISTORY) history[metric].shift();
  }
  draw();
}

function draw() {
  set(at("main"), "hidden", false);
  drawVerdict();
  drawFacts();
  drawBackup();
  drawStores(cluster);
  drawKeyspace(cluster, chosen, open);
  showRange(cluster, chosen, close);
  drawTable(cluster, open);
  drawAttention(cluster, open);
  drawWork(cluster, open);
  drawDebts(cluster);
  const { answered_by: me } = cluster.source;
  say(at("who"), `cluster ${cluster.cluster.slice(-8)} · seen through ${me.name}`);
  say(at("version"), `RangeKV ${me.version}`);
}

function drawVerdict() {
  const [worst] = cluster.checks;
  const tone = TONES[cluster.health];
  const present = cluster.stores.filter((store) => store.state !== "removed").length;
  const up = cluster.stores.filter((store) => store.state === "up" || store.state === "draining").length;
  const stores = present === 1 ? "One store serves" : `${up === present ? "" : `${up} of `}${present} stores serve`;
  const serving = `${stores} ${count(cluster.ranges.length, "range")}`;
  let text = `${serving}.`;
  const more = [];
  if (tone === "bad") {
    text = `${worst.facts}.`;
    more.push(sentence(worst.clients));
  } else if (worst) {
    text = `${serving}, but ${worst.facts}.`;
  }
  const incident = drawIncident(cluster);
  // What fails now comes first.
  if (incident && ["ok", "warning"].includes(cluster.health)) text += ` ${incident}`;
  if (cluster.checks.length > 1) more.push(`${count(cluster.checks.length - 1, "more check fails", "more checks fail")}.`);
  if (cluster.upgrade?.done === false) {
    more.push(sentence(cluster.upgrade.waits_for));
    if (cluster.upgrade.waiting_features.length > 0) more.push(`These features wait for it: ${cluster.upgrade.waiting_features.join("; ")}.`);
  }
  for (const store of cluster.stores.filter((store) => store.replicas_behind > 0)) {
    const time = store.catching_up?.left_ms ?? null;
    more.push(`${store.name} is catching up: ${count(store.replicas_behind, "replica")} behind${time === null ? "" : `, ${age(time)} left at this pace`}.`);
  }
  const running = cluster.operators.filter((operator) => operator.state === "running").length;
  if (running > 0) more.push(`${count(running, "operator")} under way.`);
  if (cluster.moves) {
    const { copied_bytes: copied, left_bytes: left, left_ms: time } = cluster.moves;
    more.push(`Replicas move: ${bytes(copied)} copied, about ${bytes(left)} left${time === null ? "" : `, ${age(time)} at this pace`}.`);
  }
  for (const restore of cluster.restores ?? []) {
    const how = restore.is_standby ? "as a standby, at" : "for a restore to";
    more.push(`The ${restore.into} is closed ${how} ${moment(restore.point_ms)}.`);
  }
  say(at("verdict"), text);
  set(at("verdict"), "data-tone", tone);
  say(at("verdict-more"), more.join(" "));
  document.title = `${tone === "good" ? "" : "▲ "}RangeKV`;
}

function drawFacts() {
  const sum = (metric) => cluster.ranges.reduce((all, range) => all + range[metric], 0);
  const known = (text) => (cluster.known ? text : "–");
  const facts = [
    { key: "ranges", label: "Ranges", text: number(cluster.ranges.length) },
    { key: "size", label: "Data, one copy", text: known(bytes(sum("size_bytes"))) },
    { key: "reads", label: "Reads/s", text: known(short(sum("reads"))), line: history.reads },
    { key: "writes", label: "Writes/s", text: known(short(sum("writes"))), line: history.writes },
    { key: "across", label: "Cross-range", text: known(`${cluster.cross_range_per_10_000 / 100} %`) },
    { key: "leader", label: "Placement leader", text: cluster.leader ? name(cluster, cluster.leader.store) : "none" },
    { key: "version", label: "Catalog version", text: number(cluster.catalog_version) },
    { key: "backup", label: "Age of backup", text: cluster.backup?.newest_ms ? age(cluster.backup.age_ms) : "none" },
  ];
  sync(at("facts"), facts, (fact) => fact.key,
    (fact) => make("div", {}, make("dt", {}, fact.label), make("dd"),
      fact.line ? make("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, make("path")) : null),
    (element, fact) => {
      say(element.querySelector("dd"), fact.text);
      if (fact.line) set(element.querySelector("path"), "d", spark(fact.line));
    });
}

function drawBackup() {
  const { backup } = cluster;
  const gaps = (backup?.gaps_ms ?? []).toReversed();
  set(at("backup"), "hidden", !backup?.newest_ms);
  if (!backup?.newest_ms) return;
  const verified = backup.proven_ms ? ` It was last verified ${age(backup.proof_age_ms)} ago.` : "";
  say(at("backup-points"), `The backup in ${backup.target} has restore points from ${moment(backup.oldest_ms)} to ${moment(backup.newest_ms)}.${verified}`);
  const [summary, list] = at("backup-gaps").children;
  const text = ([from, to]) => `${age(to - from)} from ${moment(from)} to ${moment(to)}`;
  set(at("backup-gaps"), "hidden", gaps.length === 0);
  if (gaps.length > 0) say(summary, `${count(gaps.length, "gap")} without a restore point${gaps.length > 1 ? ". The latest" : ""}: ${text(gaps[0])}`);
  sync(list, gaps, ([from]) => from, () => make("li"), (item, gap) => say(item, text(gap)));
}

function spark(line) {
  if (line.length < 2) return "M0 100H100";
  const most = Math.max(1, ...line);
  const x = (i) => (100 - ((line.length - 1 - i) * 100) / (HISTORY - 1)).toFixed(1);
  return line.map((value, i) => `${i ? "L" : "M"}${x(i)} ${(100 - (value / most) * 96).toFixed(1)}`).join("");
}

// ---- The range that is chosen; part of the address, so that it can be passed on. ----

function open(id) {
  const toggled = chosen === id ? null : id;
  window.history.replaceState(null, "", toggled === null ? "#" : `#range=${toggled}`);
  choose(toggled);
  if (toggled !== null) focusRange();
}

function close() {
  const was = chosen;
  window.history.replaceState(null, "", "#");
  choose(null);
  at(`range-${was}`)?.focus();
}

function choose(id) {
  chosen = id;
  if (cluster) draw();
}

function chooseByAddress() {
  const found = /^#range=(\d+)$/.exec(location.hash);
  choose(found ? Number(found[1]) : null);
}

window.addEventListener("hashchange", chooseByAddress);
at("table").addEventListener("toggle", () => cluster && drawTable(cluster, open));
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && chosen !== null) close();
});

// ---- Hearing, and how old what was heard is. ----

function follow() {
  const events = new EventSource("/events");
  events.addEventListener("snapshot", (event) => {
    const page = JSON.parse(event.data);
    [heard, taken, failure, broken] = [performance.now(), page.source.taken_ms, null, false];
    hear(page);
    drawLive();
  });
  events.addEventListener("tick", () => {
    [heard, failure, broken] = [performance.now(), null, false];
    drawLive();
  });
  events.addEventListener("trouble", (event) => {
    [heard, failure, broken] = [performance.now(), JSON.parse(event.data).why, false];
    drawLive();
  });
  events.onerror = () => {
    // The browser tries again by itself, save after an answer that was no stream.
    if (events.readyState === EventSource.CLOSED) setTimeout(follow, 3000);
    broken = true;
    drawLive();
  };
}

function drawLive() {
  const quiet = performance.now() - heard;
  const lost = broken || (heard > 0 && quiet > STALE_MS);
  const tone = lost || failure ? "bad" : heard ? "good" : "wait";
  set(at("live"), "data-tone", tone);
  const clock = taken ? new Date(taken).toLocaleTimeString() : null;
  say(at("live-text"), lost ? "connection lost; trying again" : failure ? "no updates" : heard ? `live · ${clock}` : "connecting …");
  set(at("main"), "data-stale", lost || Boolean(failure));
  let banner = null;
  if (lost && clock) banner = ["bad", `This store does not answer. What stands below is from ${clock}.`];
  else if (lost) banner = ["bad", "This store does not answer."];
  else if (failure) banner = ["bad", failure + (clock ? ` What stands below is from ${clock}.` : "")];
  else if (cluster && !cluster.known) {
    banner = ["warn", `The placement driver has no leader that ${cluster.source.answered_by.name} can reach. Below is what ${cluster.source.answered_by.name} last heard and can reach itself; sizes and loads are not known.`];
  }
  set(at("banner"), "hidden", banner === null);
  if (banner) {
    set(at("banner"), "data-tone", banner[0]);
    say(at("banner"), banner[1]);
  }
}

setInterval(drawLive, 1000);
chooseByAddress();
follow();
followHistory();
followTimeline();
followKeys(open);
followClients();
followTenants();
