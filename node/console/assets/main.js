// Routing and polling.

import {access} from "./changes.js";
import {brokers, cluster, trouble} from "./cluster.js";
import {stack} from "./diagnosis.js";
import * as format from "./format.js";
import {messages} from "./messages.js";
import {api, el, set} from "./parts.js";
import {users} from "./users.js";
import * as liveViews from "./views.js";

const views = new Map(Object.entries({...liveViews, brokers, messages, stack, users}));
const samplesMax = 300;
const patience = 3000; // ms without a response, after which the page counts as old
const $ = selector => document.querySelector(selector);

// broker is the node that the overview shows. Without an address, it is the master of the node that serves the page.
let broker = {node: undefined, latest: null, samples: []};
let parts = [];
let heardAt = 0, lostAt = 0; // the last response by the wall clock, and the last failure by the monotonic clock

// record adds the new samples. They may repeat the last one, or precede it if the clock was set back.
function record(now) {
  const {samples} = broker;
  const isOtherNode = broker.latest && broker.latest.addr !== now.addr;
  broker.latest = now;
  if (isOtherNode) { // after a failover; the next request fetches all samples of the new master
    samples.length = 0;
    return;
  }
  while (samples.at(-1)?.time >= now.samples[0]?.time) samples.pop();
  samples.push(...now.samples);
  samples.splice(0, samples.length - samplesMax);
}

function showState(state, tone, problem = "") {
  set($("#state"), {textContent: state, className: `badge ${tone}`});
  set($("#problem"), {textContent: problem, className: tone, hidden: !problem});
}

// showHealth says "ready" only if this node is, and no other is known to be down or behind.
function showHealth({state, hold, replication: r}) {
  const isShort = r.master && r.inSync < r.expected;
  const problem = trouble() || (isShort ? `Only ${r.inSync} of ${r.expected} replicas are in sync.` : "") || (hold ? `Retention: ${hold}.` : "");
  if (!state.ready) showState("not ready", "bad", `Sends are rejected: ${state.reason}. ${trouble()}`);
  else if (problem) showState("degraded", "warn", problem);
  else if (cluster.latest || access.tenant) showState("ready", "good");
  else showState("checking", "");
}

// showLoss marks the whole page as old.
function showLoss(reason) {
  lostAt = performance.now();
  document.body.classList.add("stale");
  showState("unavailable", "bad", `Not updating: ${reason}.${heardAt ? ` This page shows the state of ${format.moment(heardAt)}.` : ""}`);
}

// updatePart lets a part rest after a slow update, which would otherwise keep a large broker busy.
// An update that has only waited for the end of an outage needs no rest.
async function updatePart(part) {
  const began = performance.now();
  if (began < part.due) return;
  part.due = Infinity;
  try {
    await part.update?.();
  } finally {
    part.due = lostAt > began ? 0 : performance.now() + Math.min(4 * (performance.now() - began), 10000);
  }
}

// adapt builds the page for a user with or without the right to see the whole cluster.
function adapt(tenant) {
  access.tenant = tenant;
  for (const a of document.querySelectorAll(".of-cluster")) a.hidden = tenant;
  route();
}

async function refresh() {
  const asked = broker;
  // A process that is stopped or cut off refuses no connection, so the request fails only much later.
  const timer = setTimeout(() => showLoss("the broker does not respond"), patience);
  try {
    const now = await api("overview", {node: asked.node, master: true, since: asked.samples.at(-1)?.time ?? 0});
    if (asked !== broker) return;
    record(now);
    access.readOnly = now.readOnly;
    if (access.tenant !== now.tenant) adapt(now.tenant);
    document.title = `${now.broker} · peregrine`;
    $("#identity").textContent = `${now.cluster} / ${now.broker}${now.user && ` · ${now.user}`}`;
    $("#version").textContent = now.tenant ? "" : `${now.version} · up ${format.age(now.time - now.started)}`;
    heardAt = Date.now();
    document.body.classList.remove("stale");
    showHealth(now);
    parts.forEach(updatePart);
  } catch (error) {
    showLoss(error.message);
  } finally {
    clearTimeout(timer);
  }
}

// refreshCluster runs beside refresh, which a node that does not respond must not hold up.
async function refreshCluster() {
  cluster.latest = access.tenant === false ? await api("cluster").catch(() => null) : null;
}

// poll calls work once a second. It takes no rest after a slow call, because those calls are slow
// while a node fails, and the header must show at once when that has ended.
async function poll(work) {
  const began = performance.now();
  try {
    if (!document.hidden) await work();
  } finally {
    setTimeout(() => poll(work), began + 1000 - performance.now());
  }
}

function route() {
  const [path, query] = location.hash.slice(1).split("?");
  const name = views.has(path) ? path : "overview";
  for (const a of document.querySelectorAll("nav a")) a.ariaCurrent = a.hash === `#${name}` ? "page" : null;
  parts.forEach(part => part.close?.());
  $("dialog")?.close();
  const params = Object.fromEntries(new URLSearchParams(query));
  if (params.node !== broker.node) broker = {node: params.node, latest: null, samples: []};
  if (access.tenant === undefined) return; // refresh calls again
  const content = views.get(name)(params, broker).filter(Boolean);
  const nodeOf = part => (Array.isArray(part) ? el("div.row", part.map(nodeOf)) : part.node ?? part);
  $("main").replaceChildren(...content.map(nodeOf));
  parts = content.flat().filter(part => part.node);
  parts.forEach(updatePart);
}

addEventListener("hashchange", route);
route();
poll(refreshCluster);
poll(refresh);
