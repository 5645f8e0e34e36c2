// The live views. Each takes the parameters of its address and the broker's state, and returns
// nodes and parts. An array among them is a row.

import {access as rights, createTopicButton, deleteTopicButton, editGroupButton, editTopicButton, redriveButton, seekButton, sendButton} from "./changes.js";
import {diagnosis, problemBadge} from "./diagnosis.js";
import * as format from "./format.js";
import {address, badge, card, chart, el, field, lagCell, link, list, muted, patch, quiet, set, table, trend} from "./parts.js";

const topicLink = name => link(name, "topics", {name});
const groupLink = name => link(name, "groups", {name});
const topicOf = item => [topicLink(item.topic), item.retry && badge("retries", "warn")];
const heading = (text, view, name, ...actions) => el("div.title", el("h1", link(`${text} / `, view), name), actions);
const access = t => (t.readable ? !t.writable && "read-only" : t.writable ? "write-only" : "closed");

const number = (title, field, sort) => ({title, number: true, sort, cell: item => quiet(format.count(item[field]))});
const perSecond = (title, field, text = format.rate) => ({title, number: true, cell: (_, {rate}) => quiet(text(rate(field)))});
const lag = {title: "Lag", number: true, isLag: true, sort: "lag", cell: lagCell};
const oldest = {title: "Oldest unread", number: true, cell: item => (item.lag > 0 ? format.age(item.lagAge) : muted("–"))};
const minor = column => ({...column, minor: true});
const consumption = (...others) => [...[perSecond("Out/s", "messagesOut"), number("In flight", "inFlight"), ...others, oldest].map(minor), lag];

const brokerName = {title: "Broker", cell: item => item.broker};
const topicName = {title: "Topic", sort: "", cell: t => topicLink(t.name)};
const groupName = {title: "Group", sort: "", wraps: true, cell: g => el("div.named", groupLink(g.name), g.problems?.map(problemBadge))};
const groupState = {title: "Members", cell: g => (g.members > 0 ? badge(`${g.members} online`, "good") : badge("offline"))};
const hiddenFromTenant = kind => rights.tenant && `No ${kind} are visible to this user, who needs the permission Get on them.`;
const topicList = () => ({resource: "topics", key: t => t.name,
  empty: hiddenFromTenant("topics") || "No topics yet. Send a message: peregrine produce orders hello"});
const groupList = () => ({resource: "groups", key: g => g.name, empty: hiddenFromTenant("groups") || "No consumer groups yet."});

const busiestTopics = () => list({...topicList(), title: "Busiest topics", params: {sort: "recentIn", limit: 5}, more: "topics",
  columns: [topicName, perSecond("In/s", "messagesIn"), perSecond("Out/s", "messagesOut"), minor(number("Retained", "retained"))]});
const largestLags = onPage => list({...groupList(), title: "Groups with a problem or the most lag", params: {sort: "urgency", limit: 5}, more: "groups",
  columns: [groupName, groupState, minor(oldest), lag], onPage});

const stallMark = ({at, lengthNanos, cause, detail}) => ({from: at, to: at + lengthNanos / 1e6,
  text: `Stall of ${format.seconds(lengthNanos / 1e9)} at ${format.clock(at)}: ${cause}${detail ? `, ${detail}` : ""}`});

const sampleGap = 5000; // a broker takes a sample every 2 s, unless it does not run

export function overview({node}, broker) {
  if (rights.tenant) return [el("div.title", el("h1", "Your topics and groups")), trend({}, "Lag of your groups"), [busiestTopics(), largestLags()]];
  const tiles = el("div.tiles"), stages = el("div.stages"), span = muted("");
  const tile = (label, value, remark, alarm) => el(alarm ? "div.card.tile.alarm" : "div.card.tile", label, el("b", value), remark);
  const flow = (value, text = format.compact) => (value == null ? "–" : `${text(value)}/s`);
  const replicas = ({replication: r, state}) => {
    const broken = state.code === "not_replicating";
    if (!r.master) return [tile("Role", "slave", broken ? "not following a master" : "following the master", broken)];
    if (r.expected < 2 && !r.slaves) return [];
    return [tile("Replicas in sync", `${r.inSync} of ${Math.max(r.expected, r.slaves + 1)}`,
      r.slaves ? `${format.bytes(r.lagBytes)} of lag` : "no slave is connected", r.inSync < r.expected)];
  };
  let groups;

  function draw() {
    const now = broker.latest;
    if (!now) return;
    const last = broker.samples.findLast(s => now.time - s.time < sampleGap) ?? {};
    const gap = groups?.missing ? `without ${groups.missing.join(", ")}` : (groups?.notes || groups?.leftOut) && "may be incomplete";
    patch(tiles, [
      tile("Messages in", flow(last.in), `${flow(last.bytes, format.bytes)} of bodies`),
      tile("Messages out", flow(last.out), `${format.compact(now.messagesOut)} since the start`),
      tile("Consumer lag", format.compact(groups?.lag),
        `${format.count(groups?.total)} ${groups?.total === 1 ? "group" : "groups"}, ${gap || "all brokers"}`, gap),
      tile("Rejected sends", flow(last.rejected), `${format.compact(now.rejected)} since the start`, last.rejected > 0),
      tile("Connections", format.count(now.remotingConnections + now.grpcConnections),
        `${now.remotingConnections} Remoting, ${now.grpcConnections} gRPC`),
      tile("Fullest loop or stage", last.fullest ? `${last.fullestPercent} %` : "–", last.fullest ?? "", last.fullestPercent > 85),
      tile("Disk used", now.diskUsedPercent < 0 ? "–" : `${now.diskUsedPercent} %`,
        `${format.bytes(now.log.appended - now.log.start)} of log`, now.state.code === "disk_full"),
      ...replicas(now),
    ]);
    const stage = (label, color, offset, compared) => {
      const behind = now.log.appended - offset;
      return el(`div.stage.${color}`, label, el("div", el("b", format.count(offset)),
        compared && (behind > 0 ? badge(`${format.bytes(behind)} behind`) : badge("caught up", "good"))));
    };
    patch(stages, [
      stage("Appended", "blue", now.log.appended),
      stage("Dispatched to the queues", "teal", now.log.dispatched, true),
      stage("Flushed to the disk", "violet", now.log.flushed, true),
    ]);
    span.textContent = `${now.addr} · ${now.flushMode}` +
      (now.log.oldestStored ? ` · oldest message ${format.age(now.time - now.log.oldestStored)} ago` : "");
  }

  const {samples} = broker;
  return [
    node && heading("Brokers", "brokers", node),
    {node: tiles, update: draw},
    [
      chart({title: "Messages per second", samples, gap: sampleGap, text: format.compact, series: [
        {field: "in", label: "in", color: "blue"}, {field: "out", label: "out", color: "teal"}]}),
      chart({title: "Latency", samples, gap: sampleGap, text: format.seconds, logarithmic: true,
        marks: () => (broker.latest?.stalls ?? []).map(stallMark), series: [
        {field: "sendP99", label: "send p99", color: "blue"}, {field: "sendMax", label: "send max", color: "violet"},
        {field: "deliveryP99", label: "delivery p99", color: "teal"}, {field: "deliveryMax", label: "delivery max", color: "amber"}]}),
    ],
    table({title: "Longest stalls of the last hour", rows: () => broker.latest?.longestStalls, columns: [
      {title: "Time", cell: s => format.clock(s.at)}, {title: "Length", number: true, cell: s => format.seconds(s.lengthNanos / 1e9)},
      {title: "Cause", cell: s => s.cause}, {title: "Detail", wraps: true, cell: s => el("span.id", s.detail ?? muted("–"))},
    ]}),
    card("Commit log offsets", span, stages),
    [busiestTopics(), largestLags(page => { groups = page; draw(); })],
  ];
}

const attributes = {title: "Attributes", wraps: true, cell: item => Object.entries(item.attributes ?? {})
  .filter(([key]) => key !== "message.type").map(pair => pair.join("=")).join(", ") || muted("–")};

// liteTopics is hidden, and asks for nothing, until show is called.
function liteTopics(topic) {
  const part = list({title: "Lite topics", resource: "lite-topics", params: {topic}, key: t => `${t.broker} ${t.name}`,
    filter: "The start of a name", empty: "No lite topic has messages.", columns: [
      {title: "Lite topic", cell: t => t.name}, minor(brokerName), minor(number("First offset", "first")), number("End offset", "end"),
      perSecond("In/s", "end"),
    ]});
  part.node.hidden = true;
  return {node: part.node, update: () => part.node.hidden || part.update(), show: isLite => { part.node.hidden = !isLite; }};
}

export function topics({name}) {
  if (name) {
    const lite = liteTopics(name);
    return [
      heading("Topics", "topics", name, link("Newest messages", "messages", {topic: name}), link("Live tail", "messages", {topic: name, tail: true}),
        !rights.tenant && link("Timers and transactions", "pending", {topic: name}), sendButton(name)),
      trend({topic: name}, "Lag of its groups"),
      list({title: "Settings", resource: "settings", params: {topic: name}, key: t => t.broker, actions: [editTopicButton(name), deleteTopicButton(name)],
        onPage: page => lite.show(page.items.some(t => t.attributes?.["message.type"] === "LITE")), columns: [
        brokerName, {title: "Type", cell: t => badge((t.attributes?.["message.type"] ?? "normal").toLowerCase())},
        {title: "Access", cell: t => (access(t) ? badge(access(t), "warn") : "read and write")},
        attributes, number("Read queues", "readQueues"), number("Write queues", "writeQueues"),
      ]}),
      list({title: "Consumer groups", resource: "subscriptions", params: {topic: name, sort: "lag"}, key: s => s.group + s.retry,
        empty: "No group has committed an offset for this topic.",
        columns: [{title: "Group", sort: "", cell: s => [groupLink(s.group), s.retry && badge("retries", "warn")]}, ...consumption()]}),
      lite,
      list({title: "Queues", resource: "queues", params: {topic: name}, key: q => `${q.broker} ${q.id}`, empty: "The topic has no queues.", columns: [
        brokerName, {title: "Queue", cell: q => String(q.id)}, number("First offset", "first"), number("End offset", "end"), perSecond("In/s", "end"),
        {title: "Last message", number: true, cell: (q, {page}) => (q.lastStored ? `${format.age(page.time - q.lastStored)} ago` : muted("–"))},
        {title: "", number: true, cell: q => link("Messages", "messages", {topic: name, broker: q.broker, queue: q.id})},
      ]}),
    ];
  }
  return [list({...topicList(), title: "Topics", filter: "Filter by name", system: "System and retry topics", actions: createTopicButton(), columns: [
    {...topicName, cell: t => [topicLink(t.name), t.type && badge(t.type.toLowerCase()), access(t) && badge(access(t), "warn")]},
    number("Brokers", "brokers"), number("Queues", "queues"), {...perSecond("In/s", "messagesIn"), sort: "recentIn"},
    perSecond("Bytes in/s", "bytesIn", format.bytes),
    perSecond("Out/s", "messagesOut"), number("In since the start", "messagesIn", "messagesIn"), number("Retained", "retained", "retained"),
    {title: "Estimated size", number: true, sort: "bytes", cell: t => quiet(format.bytes(t.bytes < 0 ? null : t.bytes))},
  ]})];
}

export function groups({name}) {
  if (name) {
    return [
      heading("Groups", "groups", name, link("Dead letters", "messages", {topic: `%DLQ%${name}`}), redriveButton(name), seekButton(name)),
      diagnosis(name),
      trend({group: name}),
      list({title: "Subscriptions", resource: "subscriptions", params: {group: name, sort: "lag"}, key: s => s.topic + s.retry,
        empty: "The group has committed no offsets.",
        columns: [{title: "Topic", sort: "", cell: topicOf}, {title: "Filter", cell: s => el("span.mono", s.filter)}, ...consumption()]}),
      connectionList({title: "Members", params: {group: name}, empty: "The group has no members."}, [
        {title: "Subscription", wraps: true, cell: c => (c.subscription ? el("span.mono", c.subscription) : muted("–"))},
        {title: "", number: true, cell: c => link("Stack", "stack", {group: name, member: c.clientId})},
      ]),
      list({title: "Offsets", resource: "offsets", params: {group: name}, key: q => `${q.broker} ${q.topic} ${q.retry} ${q.queue}`,
        empty: "The group has committed no offsets.", columns: [
          {title: "Topic", sort: "", cell: topicOf}, minor(brokerName), {title: "Queue", number: true, cell: q => String(q.queue)},
          ...[number("Committed", "committed"), number("Delivered", "delivered"), number("End", "end")].map(minor), lag,
          {title: "", number: true, wraps: true,
            cell: q => q.lag > 0 && !q.retry && link("Next message", "messages", {topic: q.topic, broker: q.broker, queue: q.queue, from: q.committed})},
        ]}),
      list({title: "Settings", resource: "group-settings", params: {group: name}, key: g => g.broker, actions: editGroupButton(name), columns: [
        brokerName, {title: "Delivery", cell: g => [g.paused ? badge("paused", "bad") : "on", g.orderly && badge("in order")]},
        number("Retries", "retries"), {title: "Retry policy", minor: true, cell: g => g.retryPolicy.toLowerCase()}, attributes,
      ]}),
    ];
  }
  return [list({...groupList(), title: "Consumer groups", params: {sort: "urgency"}, filter: "Filter by name", system: "System groups", columns: [
    groupName, groupState, {title: "Mode", minor: true, cell: g => [g.mode || muted("–"), g.broadcasting && ", broadcast"]},
    minor(number("Topics", "topics")), minor(number("Rebalances", "rebalances")), ...consumption(number("Dead letters", "deadLetters", "deadLetters")),
  ]})];
}

const connectionList = (options, lastColumns) => list({resource: "connections", key: c => c.clientId + c.address, ...options, columns: [
  {title: "Client", wraps: true, cell: c => el("span.id", c.clientId)},
  ...[
    {title: "Address", cell: c => el("span.mono", c.address)},
    brokerName,
    {title: "Protocol", cell: c => (c.protocol === "grpc" ? badge("gRPC", "violet") : badge("Remoting", "blue"))},
    {title: "Library", cell: c => [c.language.toLowerCase(), muted(` ${c.version}`)]},
    {title: "Heartbeat", number: true, cell: c => `${format.age(c.idle)} ago`},
  ].map(minor),
  ...lastColumns,
]});

export const connections = () => [connectionList({title: "Connected clients", filter: "Filter by client, address or group",
  empty: "No clients. A client appears with its first heartbeat."}, [
  {title: "Producer for", cell: c => c.producers.join(", ") || muted("–")},
  {title: "Consumer in", cell: c => (c.consumers.length > 0 ? c.consumers.flatMap((name, i) => [i > 0 && ", ", groupLink(name)]) : muted("–"))},
])];

// pendingForm searches only when it is submitted, because a broker must read its waiting messages to
// compare their keys.
function pendingForm(topic, key = "") {
  const input = field("Key or message id", "key", {value: key, placeholder: "the whole key or id"}, "label.wide");
  const onsubmit = event => {
    event.preventDefault();
    location.hash = address("pending", {topic, key: input.control.value.trim()});
  };
  return el("section.card", set(el("form", input, el("button.primary", "Find")), {onsubmit}));
}

export function pending({topic, key}) {
  const shared = {params: {topic, key, limit: 10}, key: m => m.id};
  const none = kind => (key ? `No ${kind} has this key or id.` : `No ${kind} is waiting.`);
  const columns = [{title: "Topic", cell: m => topicLink(m.topic)}, {title: "Message id", cell: m => el("span.mono", m.id)}, brokerName];
  return [
    topic && heading("Pending", "pending", topic),
    pendingForm(topic, key),
    list({...shared, title: "Pending timers and delays", resource: "timers", params: {...shared.params, delayed: true},
      empty: none("timer message or delayed message"), columns: [...columns,
      {title: "Delay level", number: true, minor: true, cell: m => quiet(format.count(m.level))},
      {title: "Due", cell: m => format.time(m.time)}, {title: "In", number: true, cell: (m, {page}) => format.age(m.time - page.time)}]}),
    list({...shared, title: "Open transactions", resource: "transactions", empty: none("transaction"), columns: [...columns,
      {title: "Producer group", cell: m => m.producerGroup}, {title: "Born", cell: m => format.time(m.time)},
      {title: "Age", number: true, cell: (m, {page}) => format.age(page.time - m.time)}]}),
  ];
}
