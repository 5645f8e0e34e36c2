// The view that looks up messages. Its query is in the address, so that results can be shared.

import * as format from "./format.js";
import {address, api, badge, card, el, link, muted, set} from "./parts.js";

const fields = pairs => el("dl", pairs.flatMap(([name, value]) => [el("dt", name), el("dd", value)]));

function details(m) {
  const remark = m.compressed ? "The body cannot be decompressed and is shown as stored." : m.truncated && "Only the start of the body is shown.";
  return el("div.message",
    el("div.row",
      fields([
        ["Topic", link(m.topic, "topics", {name: m.topic})],
        ["Offset id", el("span.mono", m.offsetId)],
        ["Stored", format.time(m.stored)],
        ["Born", format.time(m.born)],
        ["Producer", m.bornHost],
        ["Redeliveries", String(m.reconsumeTimes)],
      ]),
      fields(m.properties.map(([name, value]) => [name, el("span.mono", value)]))),
    el("pre", m.binary ? format.hexDump(m.binary) : m.text ?? ""),
    remark && el("p.muted", remark));
}

function item(m, open) {
  const tag = m.properties.find(([name]) => name === "TAGS")?.[1];
  const node = el("details", el("summary",
    el("span", muted(`queue ${m.queue} · `), format.count(m.offset)),
    muted(format.time(m.stored)),
    el("span", tag && badge(tag, "blue")),
    m.binary ? muted("binary") : el("span.mono", (m.text ?? "").slice(0, 200)),
    el("span.muted.number", format.bytes(m.bodyBytes))));
  node.addEventListener("toggle", () => node.append(details(m)), {once: true});
  return set(node, {open});
}

async function results(query) {
  try {
    const found = await api("messages", query);
    const turn = (text, offset) => set(el("button", text), {
      disabled: offset == null, onclick: () => { location.hash = address("messages", {...query, offset}); },
    });
    return card(found.items.length === 1 ? "1 message" : `${found.items.length} messages`,
      [found.incomplete && badge("there may be more", "warn"), query.queue && [turn("Older", found.older), turn("Newer", found.newer)]].flat(),
      found.items.length > 0 ? found.items.map((m, i) => item(m, i === 0)) : el("p.note", "No message was found."));
  } catch (error) {
    return el("section.card", el("p.note.bad", error.message));
  }
}

export function messages(query) {
  const input = (label, name, placeholder, selector = "label") =>
    el(selector, label, set(el("input"), {name, placeholder, value: query[name] ?? "", spellcheck: false, autocomplete: "off"}));
  const ways = {
    key: [input("Key", "key", "one of the message's keys", "label.wide")],
    id: [input("Message id", "id", "an offset id needs no topic", "label.wide")],
    queue: [input("Queue", "queue", "0"), input("From offset", "offset", "the latest")],
  };
  const way = el("select", Object.entries({key: "Key", id: "Message id", queue: "Queue offset"})
    .map(([value, text]) => set(el("option", text), {value})));
  way.value = Object.keys(ways).find(name => query[name]) ?? "key";
  way.onchange = () => Object.entries(ways).forEach(([name, labels]) => labels.forEach(label => {
    label.hidden = label.control.disabled = name !== way.value;
  }));
  way.onchange();

  const topic = input("Topic", "topic", ""), suggestions = set(el("datalist"), {id: "topic-names"});
  topic.control.setAttribute("list", suggestions.id);
  topic.control.onfocus = topic.control.oninput = () => api("topics", {q: topic.control.value, limit: 20})
    .then(page => suggestions.replaceChildren(...page.items.map(t => set(el("option"), {value: t.name}))), () => {});

  const output = el("div", el("section.card", el("p.note", "Look up messages by key, by id, or by their offset in a queue.")));
  const run = () => results(query).then(node => output.replaceChildren(node));
  const form = el("form", el("label", "Find by", way), topic, Object.values(ways).flat(), el("button.primary", "Find"), suggestions);
  form.onsubmit = event => {
    event.preventDefault();
    const entered = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]));
    if (way.value === "queue") entered.queue ||= "0";
    const target = address("messages", entered);
    if (target === location.hash) run();
    else location.hash = target;
  };
  if (query.key || query.id || query.queue) run();
  return [el("section.card", form), output];
}
