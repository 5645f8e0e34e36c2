// The buttons that change something. Each opens a dialog with three steps: a form, the question that
// the server asks about it, and the result.

import * as format from "./format.js";
import {api, choice, el, field, link, post, set} from "./parts.js";

// access.readOnly says why the server refuses changes, or is empty. access.tenant is set if the user
// sees only its own topics and groups, and is undefined until that is known.
export const access = {readOnly: "", tenant: undefined};

const valueOf = c => (c.type === "checkbox" ? c.checked : c.name === "body" ? c.value : c.value.trim());
const valuesOf = labels => Object.fromEntries(labels.map(({control}) => [control.name, valueOf(control)]));

// openDialog sends fixed, and what select makes of the values of the labels. Without labels, it
// begins with the question.
function openDialog(title, action, labels, fixed, select = values => values) {
  const inputs = el("div.fields", labels), message = set(el("div"), {role: "status"});
  const cancel = set(el("button", "Cancel"), {type: "button", onclick: event => event.detail > 1 || (canGoBack() ? edit() : dialog.close())});
  const next = el("button.primary", "Continue");
  const form = el("form", el("h2", title), inputs, message, el("div.buttons", cancel, next));
  let asked = null; // the values that the question is about
  const canGoBack = () => Boolean(asked) && labels.length > 0;

  function edit(...content) {
    asked = null;
    inputs.hidden = false;
    next.textContent = "Continue";
    cancel.textContent = "Cancel";
    message.replaceChildren(...content);
  }
  function ask(values, question) {
    asked = values;
    inputs.hidden = true;
    next.textContent = "Confirm";
    cancel.textContent = canGoBack() ? "Back" : "Cancel";
    message.replaceChildren(el("p.question", `This will ${question}.`));
  }
  function finish(...content) {
    asked = null;
    inputs.hidden = next.hidden = true;
    cancel.textContent = "Close";
    message.replaceChildren(el("div", ...content));
  }

  next.onclick = event => event.detail < 2; // nor does a double click
  form.onsubmit = async event => {
    event.preventDefault();
    const values = asked ?? {...fixed, ...select(valuesOf(labels))};
    values.to &&= format.position(values.to);
    next.disabled = true;
    cancel.disabled = Boolean(asked);
    try {
      const result = await post(`changes/${action}`, {...values, confirmed: Boolean(asked)});
      if (result.question) ask(values, result.question);
      else finish(el("p", asked ? "Done." : "Nothing to do."), result.notes?.map(text => el("p.muted", text)), result.output && el("pre", result.output),
        result.messageId && el("div.actions", link("Show the message", "messages", {topic: values.topic, id: result.messageId})));
      if (next.hidden) dispatchEvent(new Event("changed"));
    } catch (error) {
      edit(el("p.error", error.message));
    }
    next.disabled = cancel.disabled = false;
    (inputs.hidden ? cancel : next).focus(); // so that a repeated Enter confirms nothing
  };
  if (access.readOnly) finish(el("p", `This console is read-only: ${access.readOnly}.`));
  const dialog = showDialog(title, form);
  dialog.oncancel = event => { // Escape
    if (!canGoBack()) return;
    event.preventDefault();
    cancel.click();
  };
  if (labels.length === 0 && !access.readOnly) form.requestSubmit();
}

function showDialog(title, form) {
  const opener = document.activeElement, dialog = set(el("dialog", form), {ariaLabel: title});
  dialog.onclose = () => {
    dialog.remove();
    // The change may have removed or hidden the button that has opened the dialog.
    (opener.checkVisibility() ? opener : document.querySelector("main")).focus({preventScroll: true});
  };
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

// loadingButton calls open, which first loads what its form needs, and shows a failure in a dialog.
const loadingButton = (label, title, open) => set(el("button", label), {type: "button", onclick: () => open().catch(error => {
  const close = set(el("button", "Close"), {type: "button", onclick: () => dialog.close()});
  const dialog = showDialog(title, el("form", el("h2", title), el("p.error", error.message), el("div.buttons", close)));
})});

const button = (title, action, labels, fixed) => set(el("button", title), {type: "button", onclick: () => openDialog(title, action, labels(), fixed)});
const lines = (label, name, properties) => el("label.whole", label, set(el("textarea"), {name, spellcheck: false}, properties));

const check = (label, name, checked) => el("label.whole.check", set(el("input"), {type: "checkbox", name, checked}), label);
const chosen = (label, value) => { label.control.value = value; return label; };
const topicType = () => choice("Type", "type", ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED", "UNSPECIFIED"]
  .map(type => [type, type.toLowerCase()]));
const attributeLines = attributes => lines("Attributes", "attributes", {rows: 3, placeholder: "name=value, one per line",
  value: Object.entries(attributes ?? {}).filter(([key]) => key !== "message.type").map(pair => pair.join("=")).join("\n")});

// attributeChanges returns the lines that turn one text into another. "name=" removes an attribute.
function attributeChanges(before, after) {
  const [old, fresh] = [before, after].map(text => text.split("\n").map(line => line.trim()).filter(Boolean));
  const nameOf = line => line.split("=")[0].trim();
  const removed = old.map(nameOf).filter(name => !fresh.some(line => nameOf(line) === name));
  return [...fresh.filter(line => !old.includes(line)), ...removed.map(name => `${name}=`)].join("\n");
}

// editButton fills its form with the settings on the first broker. It sends only what the user has
// changed, so that the other brokers keep what they have otherwise.
const editButton = (title, action, resource, subject, labelsOf) => loadingButton(title, title, async () => {
  const {items: [settings], notes} = await api(resource, subject);
  if (!settings) throw new Error(notes.join("; "));
  const labels = labelsOf(settings), before = valuesOf(labels);
  openDialog(title, action, labels, subject, values => ({
    ...Object.fromEntries(Object.entries(values).filter(([name, value]) => value !== before[name])),
    attributes: attributeChanges(before.attributes, values.attributes),
  }));
});

export const editTopicButton = topic => editButton("Edit the topic", "update-topic", "settings", {topic}, t => [
  field("Queues on each broker", "queues", {type: "number", min: 1, value: t.readQueues, required: true}),
  chosen(topicType(), t.attributes?.["message.type"] ?? "UNSPECIFIED"),
  chosen(choice("Access", "perm", Object.entries({rw: "read and write", r: "read-only", w: "write-only", none: "closed"})),
    (t.readable ? "r" : "") + (t.writable ? "w" : "") || "none"),
  attributeLines(t.attributes),
]);

export const deleteTopicButton = topic => set(button("Delete the topic", "delete-topic", () => [], {topic}), {className: "danger"});

export const editGroupButton = group => editButton("Edit the group", "update-group", "group-settings", {group}, g => [
  field("Retries before a message is a dead letter", "retries", {type: "number", min: 0, value: g.retries, required: true}, "label.whole"),
  check("Paused: deliver nothing", "paused", g.paused),
  check("Deliver in order to gRPC consumers", "orderly", g.orderly),
  attributeLines(g.attributes),
]);

export const sendButton = (topic = "") => button("Send a message", "send", () => [
  field("Topic", "topic", {value: topic, required: true}, "label.whole"),
  lines("Body", "body", {rows: 5, required: true}),
  field("Tag", "tag"), field("Keys", "keys", {placeholder: "separated by spaces"}),
  field("Delay", "delay", {placeholder: "such as 90s"}), field("Sharding key or FIFO group", "shardingKey"),
  lines("Properties", "properties", {rows: 2, placeholder: "name=value, one per line"}),
]);

export const createTopicButton = () => button("Create a topic", "create-topic", () => [
  field("Name", "topic", {required: true}, "label.whole"),
  field("Queues on each broker", "queues", {type: "number", min: 1, value: 8}),
  topicType(),
]);

export const seekButton = group => button("Reset offsets", "seek", () => [
  field("Topic", "topic", {placeholder: "all that it consumes"}, "label.whole"),
  field("To", "to", {required: true, placeholder: "beginning, end, an offset, 15m or 2026-01-31 08:00"}, "label.whole"),
  check("Add the topic to the group, if the group does not consume it yet", "addTopic"),
], {group});

export const skipButton = (group, broker, m) => button("Skip the message", `seek?broker=${encodeURIComponent(broker)}`, () => [],
  {group, topic: m.topic, queue: String(m.queue), to: String(m.offset + 1)});

export const redriveButton = (group, id) => button(id ? "Redrive this dead letter" : "Redrive dead letters", "redrive", () => [], {group, id});

// redeliverButton offers the groups that consume the message's topic.
export const redeliverButton = m => loadingButton("Deliver again to group…", "Deliver the message again", async () => {
  const {items} = await api("subscriptions", {topic: m.topic, limit: 500}), groups = [...new Set(items.map(s => s.group))];
  if (groups.length === 0) throw new Error("No group consumes this topic.");
  openDialog("Deliver the message again", `redeliver?broker=${encodeURIComponent(m.broker)}`,
    [choice("Group", "group", groups.map(name => [name, name]))], {topic: m.topic, id: m.id});
});
