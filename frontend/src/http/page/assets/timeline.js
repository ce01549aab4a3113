// The timeline: a heat map of the keyspace over time, like TiDB's Key Visualizer. Charts of the
// requests and marks for the events of ranges lie below it, on the same time axis.
//
// The axis ends with the newest period, so the browser's clock does not matter. A time for which
// the store has no period stays empty; it is not drawn as zero.

import { bytes, duration, fetchJson, make, number, poll, say, set, short, sync } from "./dom.js";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
/** The length of the periods that are older than an hour. */
const COARSE_MS = 5 * MINUTE_MS;
/** The store joins old periods and adds late reports to them, so all are fetched again this often. */
const RELOAD_MS = 5 * MINUTE_MS;
/** The axis of a young cluster is shorter than the window, but not shorter than this. */
const SPAN_MIN_MS = 2 * MINUTE_MS;
const TICK_MINUTES = [0.5, 1, 2, 5, 10, 15, 30, 60, 120, 180];
const TICKS_MAX = 6;
const SHADES = 16;
const TABLES_MAX = 24;
/** The first byte of a Redis band's id. */
const REDIS_TAG = "20";
const WITH_SECONDS = new Intl.DateTimeFormat([], { timeStyle: "medium" });
const WITH_MINUTES = new Intl.DateTimeFormat([], { timeStyle: "short" });

const rate = (n) => (n > 0 && n < 10 ? String(Number(n.toPrecision(2))) : short(n));

/** In the order of a band's metrics. Each formats a value per second. */
const MEASURES = [
  (n) => `${rate(n)} reads/s`,
  (n) => `${rate(n)} writes/s`,
  (n) => `${bytes(Math.ceil(n))}/s`,
  (n) => `${duration(n)} waited/s`,
];

const perSecond = (column, sum) => (sum * 1000) / column.length_ms;

const CHARTS = [
  { key: "requests", label: "Requests/s", format: rate, lines: { area: (column) => perSecond(column, column.requests) } },
  { key: "latency", label: "Latency", format: duration, log: true, lines: { p99: (column) => column.p99_us, p50: (column) => column.p50_us } },
  { key: "errors", label: "Errors/s", format: rate, lines: { area: (column) => perSecond(column, column.errors) } },
];

const EVENTS = { election: "Elections", transfer: "Transfers", split: "Splits", merge: "Merges", move: "Moves", mismatch: "Mismatches", deletion: "Deletions" };

const at = (id) => document.getElementById(id);
const chosen = (name) => Number(document.querySelector(`input[name=${name}]:checked`).value);
const hex = (byte) => byte.toString(16).padStart(2, "0");
const clock = (ms, seconds) => (seconds ? WITH_SECONDS : WITH_MINUTES).format(ms);
const plot = (viewBox) => make("svg", { viewBox, preserveAspectRatio: "none", "aria-hidden": "true" });

/** Oldest first. */
let periods = [];
/** The names of bands, by id. */
let names = {};
let reloadAt = 0;
let failure = null;
/** What is drawn: `{start, end, columns, groups}`; null = there is no period. */
let view = null;
/** What the tooltip describes: `{share, y, band}`. `share` is of the axis, `y` is in pixels. */
let pointed = null;

/** Fetches and draws the timeline from now on. */
export function followTimeline() {
  at("timeline").addEventListener("change", draw);
  const plots = at("plots");
  for (const type of ["pointermove", "pointerdown"]) plots.addEventListener(type, point);
  // A finger leaves as soon as it is lifted.
  plots.addEventListener("pointerleave", (event) => event.pointerType !== "touch" && describe(null));
  plots.addEventListener("blur", () => describe(null));
  plots.addEventListener("keydown", press);
  poll(refresh);
}

async function refresh() {
  const since = periods.length > 0 && Date.now() < reloadAt ? Math.max(0, periods.at(-1).start_ms - MINUTE_MS) : 0;
  try {
    const answer = await fetchJson(`/timeline?since_ms=${since}`);
    periods = [...periods.filter((period) => period.start_ms < since), ...answer.periods];
    names = { ...names, ...answer.bands };
    if (since === 0) reloadAt = Date.now() + RELOAD_MS;
    failure = null;
  } catch (error) {
    // A store that has restarted may have another history.
    [failure, reloadAt] = [error.message, 0];
  }
  draw();
}

// ---- From periods to columns and rows. ----

function arrange(window_ms) {
  if (periods.length === 0) return null;
  const end = periods.at(-1).start_ms + periods.at(-1).length_ms;
  const shown = periods.filter((period) => period.start_ms >= end - window_ms);
  const start = Math.min(shown[0].start_ms, end - SPAN_MIN_MS);
  const columns = join(shown, end - start > HOUR_MS ? COARSE_MS : 1);
  return { start, end, columns, ...group(columns) };
}

/**
 * Joins the periods within each `step_ms` to a column, so that none is thinner than a pixel. The
 * greatest of their percentiles is an upper bound of the column's.
 */
function join(shown, step_ms) {
  const columns = new Map();
  for (const period of shown) {
    const key = Math.floor(period.start_ms / step_ms);
    if (!columns.has(key)) {
      columns.set(key, { start_ms: period.start_ms, length_ms: 0, requests: 0, errors: 0, p50_us: null, p99_us: null, heat: {}, events: {} });
    }
    const column = columns.get(key);
    column.end_ms = period.start_ms + period.length_ms;
    for (const sum of ["length_ms", "requests", "errors"]) column[sum] += period[sum];
    for (const bound of ["p50_us", "p99_us"]) column[bound] = Math.max(column[bound], period[bound]) || null;
    for (const [band, heat] of Object.entries(period.heat)) column.heat[band] = column.heat[band]?.map((sum, i) => sum + heat[i]) ?? heat;
    for (const [kind, ranges] of Object.entries(period.events)) column.events[kind] = [...new Set([...(column.events[kind] ?? []), ...ranges])];
    for (const line of period.deletions) (column.events.deletion ??= []).push(line);
  }
  return [...columns.values()];
}

/** The groups of rows in key order: the slots of database 0, and the busiest tables and other databases. A group has its idle bands, too. */
function group(columns) {
  const found = new Map();
  for (const column of columns) {
    for (const [band, [reads, writes]] of Object.entries(column.heat)) {
      const key = band.slice(0, -2);
      if (!found.has(key)) found.set(key, { key, band, requests: 0 });
      found.get(key).requests += reads + writes;
    }
  }
  const tables = [...found.values()].filter(({ key }) => key !== REDIS_TAG).sort((a, b) => b.requests - a.requests);
  const groups = tables.slice(0, TABLES_MAX).map(({ key, band }) => {
    const label = (names[band] ?? band).replace(/, quarter \d$/, "");
    return { key, label, bands: [0, 1, 2, 3].map((i) => ({ id: key + hex(i * 64), name: `${label}, quarter ${i + 1}` })) };
  });
  if (found.has(REDIS_TAG)) {
    const bands = Array.from({ length: 64 }, (_, i) => ({ id: REDIS_TAG + hex(i), name: `Redis slots ${i * 256}–${i * 256 + 255}` }));
    groups.push({ key: REDIS_TAG, label: "Redis slots", bands });
  }
  return { groups: groups.sort((a, b) => (a.key < b.key ? -1 : 1)), omitted: Math.max(0, tables.length - TABLES_MAX) };
}

// ---- Drawing. ----

/** Where a time lies on the axis, from 0 to 1. */
const share = (ms) => (ms - view.start) / (view.end - view.start);
const x = (ms) => (share(ms) * 1000).toFixed(1);
const middle = (column) => share((column.start_ms + column.end_ms) / 2);

function draw() {
  view = arrange(chosen("window"));
  const notes = failure ? [`The timeline is not up to date: ${failure}.`] : [];
  if (!view && !failure) notes.push("Nothing is recorded yet. The first period appears after ten seconds.");
  if (view?.groups.length === 0) notes.push("No request for a key was sampled in this time.");
  if (view?.groups.length > 0) notes.push("The rows are the keyspace in key order. Reads, writes and bytes are estimated from samples.");
  if (view?.omitted > 0) notes.push(`Only the ${TABLES_MAX} busiest of ${number(TABLES_MAX + view.omitted)} tables, indexes and databases other than 0 are shown.`);
  say(at("timeline-note"), notes.join(" "));
  set(at("plots"), "hidden", !view);
  set(at("scale"), "hidden", !view?.groups.length);
  if (!view) return;
  drawHeat(chosen("measure"));
  drawCharts();
  drawEvents();
  drawAxis();
  describe(pointed);
}

/** A label and a plot beside it. */
const lane = (content, ...label) => make("div", { class: "lane" }, make("div", { class: "label" }, label), content);

/** Draws all cells of one shade as one path: an hour has 23,000 cells for Redis alone. */
function drawHeat(measure) {
  const value = (column, band) => perSecond(column, column.heat[band.id]?.[measure] ?? 0);
  const bands = view.groups.flatMap((group) => group.bands);
  const values = view.columns.flatMap((column) => bands.map((band) => value(column, band))).filter((n) => n > 0);
  // The scale spans a factor of 10 to 1000. With less, the noise of the samples would look like hot
  // spots. With more, one nearly idle band would make all others look hot.
  const lowest = values.reduce((a, b) => Math.min(a, b), Infinity);
  const most = values.reduce((a, b) => Math.max(a, b), lowest * 10);
  const least = Math.max(lowest, most / 1000);
  const shade = (n) => Math.max(0, Math.round((Math.log(n / least) / Math.log(most / least)) * (SHADES - 1)));
  const tint = (i) => ({ class: i < SHADES / 2 ? "cool" : "warm", "--shade": (i / (SHADES - 1)).toFixed(3) });

  const [low, ramp, high] = at("scale").children;
  if (!ramp.firstChild) ramp.append(...Array.from({ length: SHADES }, (_, i) => make("i", tint(i))));
  set(ramp, "hidden", values.length === 0);
  say(low, values.length > 0 ? `≤ ${MEASURES[measure](least)}` : "none in this time");
  say(high, values.length > 0 ? `${MEASURES[measure](most)}, log scale` : "");

  sync(at("heat"), view.groups, (group) => group.key,
    (group) => {
      const rows = plot(`0 0 1000 ${group.bands.length}`);
      rows.append(...Array.from({ length: SHADES }, (_, i) => make("path", tint(i))));
      const label = make("span", { class: "what" });
      const element = group.key === REDIS_TAG ? lane(rows, make("small", {}, "0"), label, make("small", {}, "16383")) : lane(rows, label);
      set(element, "data-redis", group.key === REDIS_TAG);
      return element;
    },
    (element, group) => {
      say(element.querySelector(".what"), group.label);
      const cells = Array(SHADES).fill("");
      for (const column of view.columns) {
        const [left, right] = [x(column.start_ms), x(column.end_ms)];
        group.bands.forEach((band, row) => {
          const n = value(column, band);
          if (n > 0) cells[shade(n)] += `M${left} ${row}H${right}v1H${left}z`;
        });
      }
      element.querySelectorAll("path").forEach((path, i) => set(path, "d", cells[i]));
    });
}

function drawCharts() {
  sync(at("charts"), CHARTS, (chart) => chart.key,
    (chart) => {
      const [lines, kinds] = [plot("0 0 1000 100"), Object.keys(chart.lines)];
      lines.append(...kinds.map((kind) => make("path", { class: kind })));
      const legend = kinds.length > 1 ? kinds.map((kind) => make("b", { class: kind }, ` ${kind}`)) : [];
      return lane(make("div", { class: "plot" }, lines, make("div", { class: "ticks" })), make("span", { class: "what" }, chart.label), make("span", {}, legend));
    },
    (element, chart) => {
      const lines = Object.values(chart.lines);
      const values = lines.flatMap((line) => view.columns.map(line)).filter((n) => n !== null);
      const [least, most] = [Math.min(...values), Math.max(0, ...values)];
      const ticks = most === 0 ? [0] : chart.log ? logTicks(Math.max(1, least), most) : linearTicks(most);
      const [bottom, top] = [ticks[0], ticks.at(-1)];
      const height = chart.log ? (n) => Math.log(Math.max(n, 1) / bottom) / Math.log(top / bottom) : (n) => n / (top || 1);
      sync(element.querySelector(".ticks"), ticks, (n) => n, () => make("div", {}, make("span")), (tick, n) => {
        set(tick, "--at", n === 0 ? 0 : height(n).toFixed(3));
        say(tick.firstChild, n === 0 ? "0" : chart.format(n));
      });
      set(element, "data-empty", most === 0);
      element.querySelectorAll("path").forEach((path, i) => set(path, "d", steps(lines[i], height, !chart.log)));
    });
}

/** Two to four round values from zero that include `most`. */
function linearTicks(most) {
  const unit = 10 ** Math.floor(Math.log10(most / 3));
  const step = unit * [1, 2, 5, 10].find((factor) => 3 * factor * unit >= most * .999);
  return Array.from({ length: Math.ceil(most / step) + 1 }, (_, i) => i * step);
}

/** Two to four powers of ten that include both values. */
function logTicks(least, most) {
  const low = Math.ceil(Math.log10(least)) - 1;
  const decades = Math.max(1, Math.ceil(Math.log10(most)) - low);
  const step = Math.ceil(decades / 3);
  return Array.from({ length: Math.ceil(decades / step) + 1 }, (_, i) => 10 ** (low + i * step));
}

/** A path with a step for each column, interrupted at gaps. The pieces of an area begin and end at zero. */
function steps(line, height, isArea) {
  let [path, end] = ["", null];
  const finish = () => (isArea && end !== null ? "V100" : "");
  for (const column of view.columns.filter((column) => line(column) !== null)) {
    const y = (100 - height(line(column)) * 100).toFixed(1);
    if (column.start_ms !== end) path += `${finish()}M${x(column.start_ms)} ${isArea ? 100 : y}`;
    path += `V${y}H${x(column.end_ms)}`;
    end = column.end_ms;
  }
  return path + finish();
}

const happened = (kind, ranges) => kind === "deletion" ? ranges.join("; ") : `${EVENTS[kind] ?? kind}: ${ranges.length === 1 ? "range" : "ranges"} ${ranges.join(", ")}`;

function drawEvents() {
  sync(at("events"), Object.keys(EVENTS), (kind) => kind,
    (kind) => lane(make("div", { class: "marks" }), make("span", { class: "what" }, EVENTS[kind])),
    (element, kind) => sync(element.lastChild, view.columns.filter((column) => column.events[kind]), (column) => column.start_ms,
      () => make("i", { role: "img" }),
      (mark, column) => {
        set(mark, "--at", middle(column).toFixed(4));
        set(mark, "aria-label", `${clock(column.start_ms, true)} ${happened(kind, column.events[kind])}`);
      }));
}

function drawAxis() {
  const step = MINUTE_MS * (TICK_MINUTES.find((minutes) => minutes * MINUTE_MS * TICKS_MAX >= view.end - view.start) ?? TICK_MINUTES.at(-1));
  const ticks = [];
  for (let ms = Math.ceil(view.start / step) * step; ms <= view.end; ms += step) ticks.push(ms);
  // A label at either end would stick out.
  for (const axis of [at("heat-axis"), at("axis")]) {
    sync(axis, ticks.filter((ms) => share(ms) > .03 && share(ms) < .96), (ms) => ms, () => make("span"), (tick, ms) => {
      set(tick, "--at", share(ms).toFixed(4));
      say(tick, clock(ms, step < MINUTE_MS));
    });
  }
  set(at("heat-axis"), "hidden", view.groups.length === 0);
}

// ---- The tooltip. ----

function point(event) {
  const axis = at("axis").getBoundingClientRect();
  const rows = event.target.closest("#heat svg");
  let band = null;
  if (rows) {
    const { bands } = view.groups.find((group) => group.key === rows.parentElement.dataset.key);
    const box = rows.getBoundingClientRect();
    band = bands[Math.floor(((event.clientY - box.top) / box.height) * bands.length)];
  }
  // A mark may be wider than its column.
  const mark = event.target.closest(".marks i")?.style.getPropertyValue("--at");
  describe({ share: mark ? Number(mark) : (event.clientX - axis.left) / axis.width, y: event.clientY - at("plots").getBoundingClientRect().top, band });
}

const columnAt = (place) => view.columns.find((column) => share(column.start_ms) <= place?.share && place.share < share(column.end_ms));

/** The arrows go from column to column. */
function press(event) {
  const last = view.columns.length - 1;
  const now = view.columns.indexOf(columnAt(pointed));
  const next = { ArrowLeft: now < 0 ? last : now - 1, ArrowRight: now + 1, Home: 0, End: last }[event.key];
  if (event.key === "Escape") describe(null);
  if (next === undefined) return;
  describe({ share: middle(view.columns[Math.max(0, Math.min(last, next))]), y: 0, band: null });
  event.preventDefault();
}

function describe(place) {
  pointed = place;
  const column = view && columnAt(place);
  set(at("cursor"), "hidden", !column);
  if (!column) return;
  const lines = [["b", `${clock(column.start_ms, true)} – ${clock(column.end_ms, true)}`]];
  if (place.band) {
    const metrics = (column.heat[place.band.id] ?? []).flatMap((sum, i) => (sum > 0 ? MEASURES[i](perSecond(column, sum)) : []));
    lines.push(["b", place.band.name], ["p", metrics.join(" · ") || "no request was sampled"], ["b", "Whole cluster"]);
  }
  lines.push(["p", `${rate(perSecond(column, column.requests))} requests/s · ${rate(perSecond(column, column.errors))} errors/s`]);
  if (column.p50_us !== null) lines.push(["p", `p50 ≤ ${duration(column.p50_us)} · p99 ≤ ${duration(column.p99_us)}`]);
  for (const [kind, ranges] of Object.entries(column.events)) lines.push(["p", happened(kind, ranges)]);
  sync(at("tooltip"), lines.map(([tag, text], i) => ({ key: tag + i, tag, text })), (line) => line.key,
    (line) => make(line.tag), (element, line) => say(element, line.text));
  set(at("cursor"), "--at", middle(column).toFixed(4));
  set(at("cursor"), "--y", `${Math.round(place.y)}px`);
  set(at("cursor"), "data-late", middle(column) > .5);
}
