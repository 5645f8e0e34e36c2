// Routing and polling.

import {access} from "./changes.js";
import * as format from "./format.js";
import {messages} from "./messages.js";
import {api, el, set} from "./parts.js";
import * as liveViews from "./views.js";

const views = new Map(Object.entries({...liveViews, messages}));
const samplesMax = 300;
const $ = selector => document.querySelector(selector);

// broker is the node that the overview shows. Without an address, it is the one that serves the page.
let broker = {node: undefined, latest: null, samples: []};
let parts = [];

// record adds the new samples. They may repeat the last one, or precede it if the clock was set back.
function record(now) {
  const {samples} = broker;
  broker.latest = now;
  while (samples.at(-1)?.time >= now.samples[0]?.time) samples.pop();
  samples.push(...now.samples);
  samples.splice(0, samples.length - samplesMax);
}

function showState(state, problem) {
  set($("#state"), {textContent: state, className: problem ? "badge bad" : "badge good"});
  set($("#problem"), {textContent: problem, hidden: !problem});
}

const updateParts = () => Promise.all(parts.map(part => part.update?.()));

async function refresh() {
  const asked = broker;
  try {
    const now = await api("overview", {node: asked.node, since: asked.samples.at(-1)?.time ?? 0});
    if (asked !== broker) return;
    record(now);
    access.readOnly = now.readOnly;
    document.title = `${now.broker} · peregrine`;
    $("#identity").textContent = `${now.cluster} / ${now.broker}${now.user && ` · ${now.user}`}`;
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
  $("dialog")?.close();
  const params = Object.fromEntries(new URLSearchParams(query));
  if (params.node !== broker.node) broker = {node: params.node, latest: null, samples: []};
  const content = views.get(name)(params, broker).filter(Boolean);
  const nodeOf = part => (Array.isArray(part) ? el("div.row", part.map(nodeOf)) : part.node ?? part);
  $("main").replaceChildren(...content.map(nodeOf));
  parts = content.flat().filter(part => part.node);
  updateParts();
}

addEventListener("hashchange", route);
route();
poll();
