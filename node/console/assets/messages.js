// The view that finds messages. Its query is in the address, so that results can be shared.

import {redeliverButton, redriveButton, sendButton} from "./changes.js";
import * as format from "./format.js";
import {address, api, badge, card, choice, el, field, link, list, muted, pageButton, set} from "./parts.js";

const tailMax = 200; // messages that a live tail keeps
const waitingPerPage = 20;
const deadLetterPrefix = "%DLQ%";
const tones = new Map([["passed", "good"], ["delivered", "blue"], ["sent back", "warn"], ["retry", "warn"], ["dead letter", "bad"], ["redriven", "violet"]]);

const fields = pairs => el("dl", pairs.flatMap(([name, value]) => [el("dt", name), el("dd", value)]));
const property = (m, wanted) => m.internal.find(([name]) => name === wanted)?.[1];
const counted = n => (n === 1 ? "1 message" : `${format.count(n)} messages`);

const withTimeZone = query =>
  ({...query, from: format.position(query.from), since: format.position(query.since), until: format.position(query.until, true)});

function history(m) {
  const part = list({
    title: "History", resource: "history", transient: true, key: () => "", empty: "No group consumes this topic.",
    params: {topic: m.topic, storedOn: m.broker, queue: m.queue, queueOffset: m.offset, id: m.id},
    columns: [
      {title: "Group", cell: e => (e.event === "trace" ? e.group : link(e.group, "groups", {name: e.group}))},
      {title: "Event", cell: e => badge(e.event, tones.get(e.event))},
      {title: "Time", cell: e => (e.time ? format.time(e.time) : muted("now"))},
      {title: "Detail", cell: e => e.detail},
      {title: "", number: true, cell: e => e.offsetId && link("Show the copy", "messages", {id: e.offsetId})},
    ],
  });
  part.update();
  return part.node;
}

// body shows JSON indented, with a switch to the stored text.
function body(m) {
  const stored = m.binary ? format.hexDump(m.binary) : m.text ?? "", indented = format.indented(stored);
  const text = el("pre", indented ?? stored);
  const asStored = set(el("input"), {type: "checkbox", onchange: () => { text.textContent = asStored.checked ? stored : indented; }});
  return [text, indented && el("label.muted", asStored, "As stored")];
}

// downloadButton saves the whole body. Only its place in a queue finds a message of a batch or of the
// tier, and only its offset id finds one in a topic that cannot be read.
function downloadButton(m) {
  const problem = el("span.error");
  async function fetchBody(query) {
    const {items: [found]} = await api("messages", {...query, whole: true});
    if (!["offsetId", "offset", "bodyBytes"].every(name => found?.[name] === m[name])) throw new Error("the message is no longer stored");
    return new Blob([Uint8Array.from(atob(found.binary ?? ""), c => c.charCodeAt(0))]);
  }
  const onclick = () => fetchBody({topic: m.topic, broker: m.broker, queue: m.queue, from: m.offset}).catch(() => fetchBody({id: m.offsetId})).then(blob => {
    const href = URL.createObjectURL(blob);
    set(el("a"), {href, download: `${m.id}.bin`}).click();
    URL.revokeObjectURL(href);
    problem.textContent = "";
  }, error => { problem.textContent = error.message; });
  return [set(el("button", "Download the body"), {onclick}), problem];
}

function details(m) {
  const remark = m.compressed ? "The body cannot be decompressed and is shown as stored." : m.truncated && "Only the start of the body is shown.";
  const source = property(m, "RETRY_TOPIC") ?? m.topic, isDead = m.topic.startsWith(deadLetterPrefix);
  const properties = pairs => fields(pairs.map(([name, value]) => [name, el("span.mono", value)]));
  const named = [["Tag", "TAGS"], ["Keys", "KEYS"], ["FIFO group", "__SHARDINGKEY"], ["Lite topic", "__LITE_TOPIC"]];
  return el("div.message",
    el("div.row",
      fields([
        ["Topic", link(m.topic, "topics", {name: m.topic})],
        ["Message id", el("span.mono", m.id)],
        ...named.map(([label, name]) => [label, property(m, name)]).filter(([, value]) => value),
        ["Stored", `${format.time(m.stored)} on ${m.broker}`],
        ["Born", format.time(m.born)],
        ["Producer", m.bornHost],
        ["Redeliveries", String(m.reconsumeTimes)],
      ]),
      el("div",
        el("h3", "Properties"), m.properties.length > 0 ? properties(m.properties) : muted("The application has set none."),
        el("details.internal", el("summary", "Internal properties"), properties([["Offset id", m.offsetId], ...m.internal])))),
    body(m),
    el("div.actions", remark && muted(remark), downloadButton(m)),
    source === m.topic ? history(m) : el("p", link("The source message and its history", "messages", {topic: source, id: m.id})),
    source === m.topic && !isDead && el("p", redeliverButton(m)),
    isDead && el("p", redriveButton(m.topic.slice(deadLetterPrefix.length), m.id)));
}

function item(m, open = false) {
  const tag = property(m, "TAGS");
  const node = el("details.item", el("summary",
    el("span", muted(`${m.broker} · queue ${m.queue} · `), format.count(m.offset)),
    muted(format.time(m.stored)),
    el("span", tag && badge(tag, "blue")),
    m.binary ? muted("binary") : el("span.mono", (m.text ?? "").slice(0, 200)),
    el("span.muted.number", format.bytes(m.bodyBytes))));
  node.addEventListener("toggle", () => node.append(details(m)), {once: true});
  return set(node, {open});
}

let pressed; // the label of the button that has turned the page, whose successor gets the focus

const turnButton = (text, exists, query) => set(pageButton(text, () => {
  pressed = text;
  location.hash = address("messages", query);
}), {ariaDisabled: !exists});

// waitingCard shows a page of the messages that are not in their topic yet.
function waitingCard({items, offset, total}, query) {
  const end = offset + items.length;
  const row = m => el("p.item.waiting", el("span.mono", m.id), ` on ${m.broker} is waiting `,
    m.producerGroup ? `for the decision of producer group ${m.producerGroup}.` : `until ${format.time(m.time)}.`);
  return card(`${counted(total)} waiting`,
    (offset > 0 || end < total) && [
      muted(`${format.count(offset + 1)}–${format.count(end)}`),
      turnButton("Earlier", offset > 0, {...query, offset: Math.max(0, offset - waitingPerPage)}),
      turnButton("Later", end < total, {...query, offset: end}),
    ],
    items.map(row));
}

async function results(query) {
  try {
    // The address keeps the start of the search for the form, but only the first page begins there.
    const from = query.before || query.after ? null : query.from;
    const found = await api("messages", {...query, from, limit: waitingPerPage}), isSearch = !query.id && !query.key;
    // A page comes in the direction in which it was read, but is shown in the order of the first page.
    const forwards = Boolean(from || query.after), oldestFirst = Boolean(query.from);
    if (isSearch && forwards !== oldestFirst) found.items.reverse();
    const turn = (text, exists, bound) => turnButton(text, exists, {...query, before: null, after: null, ...bound});
    const stored = card(counted(found.items.length),
      [
        found.incomplete && badge(isSearch ? `stopped at a limit; click ${forwards ? "Newer" : "Older"} to continue` : "there may be more", "warn"),
        isSearch && [
          muted(`${oldestFirst ? "oldest" : "newest"} first${query.tag || query.sql || query.text ? ` · ${format.count(found.examined)} searched` : ""}`),
          turn("Older", found.hasOlder, {before: found.older}), turn("Newer", found.hasNewer, {after: found.newer}),
        ],
        query.key && [muted("newest first"), turn("Older", found.hasOlder, {before: found.older}), turn("Newest", query.before)],
      ].flat(),
      found.notes?.map(text => el("p.warning", text)),
      found.items.length > 0 ? found.items.map((m, i) => item(m, i === 0 && Boolean(!isSearch || query.queue)))
        : el("p.note", found.incomplete ? "The search is not finished, and has found nothing so far."
          : "No message was found in the topic. A message that waits for its time or its transaction is not there yet."));
    return el("div.stack", stored, found.waiting && waitingCard(found.waiting, query));
  } catch (error) {
    const hasNone = error.status === 404 && query.topic?.startsWith(deadLetterPrefix); // the first letter creates the topic
    return el("section.card", hasNone ? el("p.note", "The group has no dead letters.") : el("p.note.bad", error.message));
  }
}

// tail asks for the newest messages since its last update. On a busy topic it skips the others.
function tail(query) {
  const rows = el("div"), status = muted(""), note = el("p.note", "Waiting for messages."), pause = el("button", "Pause");
  let after, stored, skipped = 0, busy = false, paused = false;
  const setPaused = on => { paused = on; pause.textContent = on ? "Resume" : "Pause"; };
  pause.onclick = () => setPaused(!paused);
  rows.onclick = () => setPaused(true); // or the message would move away while it is read

  async function update() {
    if (busy || paused) return;
    busy = true;
    try {
      const found = await api("messages", {...query, after, stored});
      if (paused) return;
      after = found.newer;
      stored = found.stored;
      skipped += found.skipped;
      rows.prepend(...found.items.map(m => item(m)));
      while (rows.children.length > tailMax) rows.lastChild.remove();
      status.textContent = skipped > 0 ? `skipped ${counted(skipped)} to keep up` : "newest first";
      set(note, {className: "note", textContent: "Waiting for messages.", hidden: rows.children.length > 0});
      if (found.notes) set(note, {className: "warning", textContent: found.notes.join("; "), hidden: false});
    } catch (error) {
      set(note, {className: "note bad", textContent: error.message, hidden: false});
    } finally {
      busy = false;
    }
  }
  return {node: card("Live tail", [status, pause], note, rows), update};
}

function searchForm(query, again) {
  const valueOf = name => (["from", "since", "until"].includes(name) ? format.typed(query[name], name === "until") : query[name]) ?? "";
  const input = (label, name, placeholder, selector) => field(label, name, {placeholder, value: valueOf(name)}, selector);
  const filters = [input("Body contains", "text", "in any case", "label.wide"), input("Tag", "tag", "paid || shipped", "label.short"), input("or SQL92", "sql", "region = 'eu'", "label.wide"),
    input("Broker", "broker", "all", "label.short"), input("Queue", "queue", "all", "label.tiny")];
  const ways = {
    from: [input("From", "from", "15m, 2026-01-31 08:00, 42"), ...filters],
    newest: filters,
    tail: filters,
    key: [input("Key", "key", "one of the message's keys", "label.wide"), input("From", "since", "2h, 2026-01-31 08:00"), input("To", "until", "1h, 2026-01-31 09:00")],
    id: [input("Message id", "id", "an offset id needs no topic", "label.wide")],
  };
  const labels = [...new Set(Object.values(ways).flat())];
  const chooser = choice("Show", "", Object.entries({newest: "The newest", from: "From a time or offset", tail: "A live tail", key: "By key", id: "By id"}));
  const way = chooser.control;
  way.value = Object.keys(ways).find(name => query[name]) ?? "newest";
  way.onchange = () => labels.forEach(label => { label.hidden = label.control.disabled = !ways[way.value].includes(label); });
  way.onchange();

  const topic = input("Topic", "topic", ""), suggestions = set(el("datalist"), {id: "topic-names"});
  topic.control.setAttribute("list", suggestions.id);
  topic.control.onfocus = topic.control.oninput = () => api("topics", {q: topic.control.value, limit: 20})
    .then(page => suggestions.replaceChildren(...page.items.map(t => set(el("option"), {value: t.name}))), () => {});

  const form = el("form", topic, chooser, labels, el("button.primary", "Find"), suggestions);
  form.onsubmit = event => {
    event.preventDefault();
    const entered = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]));
    if (way.value === "from") entered.from ||= "beginning";
    if (way.value === "tail") entered.tail = true;
    const target = address("messages", withTimeZone(entered));
    if (target === location.hash) again();
    else location.hash = target;
  };
  return el("section.card", form);
}

export function messages(params) {
  const query = withTimeZone(params); // the user may have typed a time into the address
  const title = el("div.title", el("h1", "Messages"), sendButton(query.topic));
  if (query.tail) return [title, searchForm(query, () => {}), tail(query)];
  const show = text => output.replaceChildren(el("section.card", el("p.note", text)));
  const output = el("div");
  function run() {
    if (!query.topic && !query.id) return show("Choose a topic to see its messages on all brokers, or look one up by key or id.");
    show("Searching…");
    results(query).then(node => {
      output.replaceChildren(node);
      [...node.querySelectorAll("button")].find(button => button.textContent === pressed)?.focus();
      pressed = undefined;
    });
  }
  run();
  addEventListener("changed", run);
  return [title, searchForm(query, run), {node: output, close: () => removeEventListener("changed", run)}];
}
