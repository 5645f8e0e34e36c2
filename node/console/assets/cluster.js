// The nodes of the cluster: the view Brokers, and what the header says about them.

import * as format from "./format.js";
import {badge, el, link, list, muted, quiet, table} from "./parts.js";

// cluster.latest is the last response of the resource "cluster", or null. main.js keeps it current.
export const cluster = {latest: null};

// trouble describes in some sentences what is down, or returns "".
export function trouble() {
  if (!cluster.latest) return "";
  const {replicas, controllers, nameServers} = cluster.latest;
  const isDown = server => server.state === "down";
  const since = n => (n.lastSeen ? ` since ${format.moment(n.lastSeen)}` : "");
  const down = [
    ...replicas.filter(n => n.down).map(n => `${n.broker}${n.addr && ` at ${n.addr}`}${since(n)}`),
    ...controllers.filter(isDown).map(c => `controller ${c.addr}`),
    ...nameServers.filter(isDown).map(s => `name server ${s.addr}`),
  ];
  const shown = down.length > 4 ? [...down.slice(0, 3), `${down.length - 3} more`] : down;
  const lacksLeader = controllers.length > 0 && !controllers.some(c => c.state === "leader");
  return [down.length > 0 && `Down: ${shown.join(", ")}.`, lacksLeader && "The controllers have no leader, so no master can be replaced."]
    .filter(Boolean).join(" ");
}

function nodeState({overview: o, error, down, lastSeen}, {page}) {
  if (down) return [badge("down", "bad"), lastSeen > 0 && muted(` since ${format.moment(lastSeen)} (${format.age(page.time - lastSeen)})`)];
  if (o?.state.ready) return badge("ready", "good");
  return [badge(o ? "not ready" : "unavailable", "bad"), muted(` ${error ?? o.state.reason}`)];
}

function replication({broker, overview: o}, {page}) {
  const master = page.items.find(n => n.broker === broker && n.overview?.replication.master)?.overview, r = o?.replication;
  if (r?.master) return badge(`${r.inSync} of ${Math.max(r.expected, r.slaves + 1)} in sync`, r.inSync < r.expected && "bad");
  return o && master ? `${format.bytes(Math.max(0, master.log.appended - o.log.appended))} behind` : muted("–");
}

const tones = new Map([["down", "bad"], ["up", "good"], ["leader", "blue"]]);
const servers = (title, field) => table({title, rows: () => cluster.latest?.[field], columns: [
  {title: "Address", cell: s => el("span.mono", s.addr)},
  {title: "State", wraps: true, cell: s => [badge(s.state, tones.get(s.state)), s.error && muted(` ${s.error}`)]},
]});

export function brokers() {
  const known = (title, cell) => ({title, number: true, minor: true, cell: ({overview: o}) => (o ? cell(o) : muted("–"))});
  const role = ({overview: o}) => o && (o.replication.master ? badge("master", "blue") : badge("slave"));
  return [
    list({title: "Brokers and replicas", resource: "brokers", params: {limit: 500}, key: n => n.broker + n.addr, columns: [
      {title: "Broker", cell: n => n.broker},
      {title: "Node", wraps: true,
        cell: n => [n.down ? n.addr || "all" : link(n.addr, "overview", {node: n.addr}), " ", role(n), n.self && badge("this node")]},
      {title: "State", wraps: true, cell: nodeState}, {title: "Replication", minor: true, cell: replication},
      known("In/s", o => quiet(format.rate(o.samples.at(-1)?.in))), known("Out/s", o => quiet(format.rate(o.samples.at(-1)?.out))),
      known("Disk", o => (o.diskUsedPercent < 0 ? muted("–") : `${o.diskUsedPercent} %`)),
      known("Up", o => format.age(o.time - o.started)), known("Version", o => o.version.replace(/^peregrine | \(.*/g, "")),
    ]}),
    table({title: "Last elections", rows: () => cluster.latest?.elections, columns: [
      {title: "Time", wraps: true, cell: e => (e.time ? format.moment(e.time) : muted("–"))},
      {title: "Broker", minor: true, cell: e => e.broker},
      {title: "New master", cell: e => e.master}, {title: "Former master", minor: true, cell: e => e.former || muted("–")},
      {title: "Cause", wraps: true, cell: e => [e.cause, e.unclean && badge("unclean: messages may be lost", "bad")]},
      {title: "Epoch", number: true, minor: true, cell: e => format.count(e.epoch)},
    ]}),
    [servers("Controllers", "controllers"), servers("Name servers", "nameServers")],
  ];
}
