// Routing and polling.

import * as format from "./format.js";
import {messages} from "./messages.js";
import {api, el, set} from "./parts.js";
import * as liveViews from "./views.js";

const views = new Map(Object.entries({...liveViews, messages}));
const samplesMax = 300;
const $ = selector => document.querySelector(selector);

// The broker reports totals. Rates and percentiles are computed here, from one poll to the next.
const broker = {latest: null, samples: []};
let parts = [];

// p99 interpolates the percentile of the observations between two states of a histogram.
function p99(now, before) {
  const counts = now.counts.map((n, i) => n - before.counts[i]);
  let rank = 0.99 * counts.reduce((a, b) => a + b);
  for (const [i, n] of counts.entries()) {
    if (n > 0 && rank <= n) {
      const low = now.bounds[i - 1] ?? now.bounds[0], high = now.bounds[i] ?? low;
      return low + (high - low) * rank / n;
    }
    rank -= n;
  }
  return null;
}

function record(now) {
  const before = broker.latest;
  broker.latest = now;
  if (before?.started !== now.started || now.time <= before.time) {
    broker.samples.length = 0; // the broker has restarted, or its clock was set back
    return;
  }
  const rate = field => (now[field] - before[field]) * 1000 / (now.time - before.time);
  const sample = {time: now.time, in: rate("messagesIn"), out: rate("messagesOut"), bytes: rate("bytesIn"), rejected: rate("rejected")};
  for (const name in now.latencies) sample[name] = p99(now.latencies[name], before.latencies[name]);
  if (broker.samples.push(sample) > samplesMax) broker.samples.shift();
}

function showState(state, problem) {
  set($("#state"), {textContent: state, className: problem ? "badge bad" : "badge good"});
  set($("#problem"), {textContent: problem, hidden: !problem});
}

const updateParts = () => Promise.all(parts.map(part => part.update?.()));

async function refresh() {
  try {
    const now = await api("overview");
    record(now);
    document.title = `${now.broker} · peregrine`;
    $("#identity").textContent = `${now.cluster} / ${now.broker}`;
    $("#version").textContent = `${now.version} · up ${format.age(now.time - now.started)}`;
    showState(now.state.ready ? "ready" : "not ready", now.state.ready ? "" : `Sends are rejected: ${now.state.reason}`);
  } catch (error) {
    showState("unavailable", `Not updating: ${error.message}.`);
    return;
  }
  await updateParts();
}

// poll refreshes once a second, and less often if that would keep a large broker busy.
async function poll() {
  const began = performance.now();
  try {
    if (!document.hidden) await refresh();
  } finally {
    const took = performance.now() - began;
    setTimeout(poll, Math.min(Math.max(1000 - took, 4 * took), 10000));
  }
}

function route() {
  const [path, query] = location.hash.slice(1).split("?");
  const name = views.has(path) ? path : "overview";
  for (const a of document.querySelectorAll("nav a")) a.ariaCurrent = a.hash === `#${name}` ? "page" : null;
  parts.forEach(part => part.close?.());
  const content = views.get(name)(Object.fromEntries(new URLSearchParams(query)), broker);
  const nodeOf = part => (Array.isArray(part) ? el("div.row", part.map(nodeOf)) : part.node ?? part);
  $("main").replaceChildren(...content.map(nodeOf));
  parts = content.flat().filter(part => part.node);
  updateParts();
}

addEventListener("hashchange", route);
route();
poll();
