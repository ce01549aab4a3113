// The stores: zone, liveness, what they lead and hold, load, and the resources that they use.

import { age, bytes, colour, duration, hitRate, make, number, say, set, short, sync } from "./dom.js";
import { TONES } from "./work.js";

const STATES = {
  up: ["good", "up"],
  draining: ["warn", "draining"],
  down: ["bad", "down"],
  removed: ["gone", "removed"],
};

export function drawStores(cluster) {
  const total = Math.max(1, ...cluster.stores.map((store) => load(cluster, store).total));
  sync(document.getElementById("stores"), cluster.stores, (store) => store.id, create, (card, store) =>
    update(card, cluster, store, total));
}

/** Per second: the reads that a store serves, and the writes of the ranges that it leads. */
function load(cluster, store) {
  const led = cluster.ranges.filter((range) => range.leader === store.id);
  const reads = store.reads;
  const writes = led.reduce((sum, range) => sum + range.writes, 0);
  return { reads, writes, total: reads + writes };
}

function create() {
  const meter = (which) => make("div", { class: "meter", "data-meter": which }, make("i"), make("i"));
  const row = (label, which, title) => [make("dt", { title }, label), make("dd", { "data-metric": which })];
  return make("li", { class: "store" },
    make("header", {}, make("h3"), make("span", { class: "chip" })),
    make("p", { class: "zone" }), make("p", { class: "id" }),
    make("dl", { class: "metrics" },
      row("ranges led", "leads"), row("replicas", "holds"), row("clients", "clients", "Open connections of Redis and DynamoDB clients"),
      row("reads/s", "reads"), row("writes/s", "writes"), make("dd", { class: "wide" }, meter("load")),
      row("processor", "cpu", "Of the cores or the quota that the process may use"), make("dd", { class: "wide" }, meter("cpu")),
      row("memory", "memory"), row("its limit", "limit"), make("dd", { class: "wide" }, meter("memory")),
      row("disk used", "used"), row("disk free", "free"), make("dd", { class: "wide" }, meter("disk")),
      row("disk sync", "sync", "The mean time of a sync of the log in the last minute"),
      row("cache hits", "cache", "Of the store's record cache, in the last minute"), row("version", "version")),
    make("footer", {}, make("span", { "data-metric": "heard" }), make("a", { "data-metric": "page" })));
}

function update(card, cluster, store, most) {
  const metric = (which) => card.querySelector(`[data-metric=${which}]`);
  const meter = (which) => card.querySelector(`[data-meter=${which}]`);
  const [tone, word] = STATES[store.state] ?? ["warn", store.state];
  card.className = `store ${colour(cluster, store.id)}`;
  set(card, "data-state", store.state);
  say(card.querySelector("h3"), store.name);
  say(card.querySelector(".id"), `store ${store.id}${store.id === cluster.leader?.store ? " · leads placement" : ""}`);
  say(card.querySelector(".zone"), store.zone ? `zone ${store.zone}` : "");
  const chip = card.querySelector(".chip");
  set(chip, "data-tone", tone);
  say(chip, word);

  say(metric("leads"), cluster.known || store.state !== "down" ? number(store.leaders) : "–");
  say(metric("holds"), number(store.replicas));
  const known = cluster.known && store.heartbeat_age_ms !== null;
  const { reads, writes } = load(cluster, store);
  say(metric("reads"), known && store.state !== "down" ? short(reads) : "–");
  say(metric("writes"), known && store.state !== "down" ? short(writes) : "–");
  bars(meter("load"), known ? [reads / most, writes / most] : [0, 0], null);
  const disk = store.disk_used_bytes + store.disk_free_bytes;
  say(metric("used"), known && disk > 0 ? bytes(store.disk_used_bytes) : "–");
  say(metric("free"), known && disk > 0 ? bytes(store.disk_free_bytes) : "–");
  const filled = disk > 0 ? store.disk_used_bytes / disk : 0;
  const check = cluster.checks.find((check) => check.store === store.id && check.name.startsWith("disk-"));
  bars(meter("disk"), [filled, 0], check ? TONES[check.severity] : null);
  drawResources(store, known, metric, meter);

  let heard = "not heard by this leader yet";
  if (!cluster.known) heard = store.state === "up" ? "connected to this store" : "no connection to this store";
  else if (store.state === "removed") heard = "removed for good";
  else if (known && store.state === "down") heard = `silent for ${age(store.heartbeat_age_ms)}`;
  else if (known) heard = `up for ${age(store.uptime_ms)}`;
  say(metric("heard"), heard);
  const page = metric("page");
  set(page, "href", store.http_address && store.state !== "removed" ? `//${store.http_address}/` : null);
  say(page, store.redis_address);
  set(page, "title", `Redis at ${store.redis_address}, gRPC at ${store.grpc_address}`);
  set(card, "aria-label", `${store.name}${store.zone ? ` in zone ${store.zone}` : ""}, ${word}, leads ${number(store.leaders)}`);
}

/** A store that is down, or of a release before 0.3, reports none. */
function drawResources({ resources, state }, known, metric, meter) {
  const { memory_used_bytes: used, memory_limit_bytes: limit, cpu_percent: cpu, sync_us: sync } = resources ?? {};
  say(metric("clients"), resources ? number(resources.connections) : "–");
  say(metric("cpu"), resources ? `${cpu} %` : "–");
  bars(meter("cpu"), [(cpu ?? 0) / 100, 0], null);
  say(metric("memory"), used ? bytes(used) : "–");
  say(metric("limit"), limit ? bytes(limit) : "–");
  bars(meter("memory"), [used && limit ? used / limit : 0, 0], null);
  say(metric("sync"), typeof sync === "number" ? duration(sync) : resources ? "no writes" : "–");
  say(metric("cache"), resources ? hitRate(resources.cache_hits, resources.cache_misses) : "–");
  say(metric("version"), resources?.version ?? (known && state === "up" ? "unknown" : "–"));
}

function bars(meter, shares, tone) {
  set(meter, "data-tone", tone);
  shares.forEach((share, at) => {
    meter.children[at].style.width = `${Math.min(100, share * 100).toFixed(2)}%`;
  });
}
