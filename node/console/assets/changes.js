// The buttons that change something. Each opens a dialog with three steps: a form, the question that
// the server asks about it, and the result.

import * as format from "./format.js";
import {choice, el, field, post, set} from "./parts.js";

// access.readOnly says why the server refuses changes, or is empty. access.tenant is set if the user
// sees only its own topics and groups, and is undefined until that is known.
export const access = {readOnly: "", tenant: undefined};

function openDialog(title, action, labels, fixed) {
  const inputs = el("div.fields", labels), message = set(el("div"), {role: "status"});
  const cancel = set(el("button", "Cancel"), {type: "button", onclick: () => dialog.close()});
  const next = el("button.primary", "Continue");
  const form = el("form", el("h2", title), inputs, message, el("div.buttons", cancel, next));
  const dialog = set(el("dialog", form), {ariaLabel: title, onclose: () => dialog.remove()});
  let asked = null; // the values that the question is about

  function edit(...content) {
    asked = null;
    inputs.hidden = false;
    next.textContent = "Continue";
    message.replaceChildren(...content);
  }
  function ask(values, question) {
    asked = values;
    inputs.hidden = true;
    next.textContent = "Confirm";
    message.replaceChildren(el("p.question", `This will ${question}.`));
    cancel.focus(); // so that a repeated Enter confirms nothing
  }
  function finish(...content) {
    inputs.hidden = next.hidden = true;
    cancel.textContent = "Close";
    message.replaceChildren(el("div", ...content));
  }

  next.onclick = event => event.detail < 2; // nor does a double click
  form.onsubmit = async event => {
    event.preventDefault();
    const valueOf = c => (c.type === "checkbox" ? c.checked : c.name === "body" ? c.value : c.value.trim());
    const values = asked ?? {...fixed, ...Object.fromEntries(labels.map(({control}) => [control.name, valueOf(control)]))};
    values.to &&= format.position(values.to);
    next.disabled = true;
    cancel.disabled = Boolean(asked);
    try {
      const result = await post(`changes/${action}`, {...values, confirmed: Boolean(asked)});
      if (result.question) ask(values, result.question);
      else finish(el("p", asked ? "Done." : "Nothing to do."), result.notes?.map(text => el("p.muted", text)), result.output && el("pre", result.output));
      if (next.hidden) dispatchEvent(new Event("changed"));
    } catch (error) {
      edit(el("p.error", error.message));
    }
    next.disabled = cancel.disabled = false;
  };
  if (access.readOnly) finish(el("p", `This console is read-only: ${access.readOnly}.`));
  document.body.append(dialog);
  dialog.showModal();
}

const button = (title, action, labels, fixed) => set(el("button", title), {type: "button", onclick: () => openDialog(title, action, labels(), fixed)});
const lines = (label, name, properties) => el("label.whole", label, set(el("textarea"), {name, spellcheck: false}, properties));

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
  choice("Type", "type", ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE"].map(type => [type, type.toLowerCase()])),
]);

export const seekButton = group => button("Move the group", "seek", () => [
  field("Topic", "topic", {placeholder: "all that it consumes"}, "label.whole"),
  field("To", "to", {required: true, placeholder: "beginning, end, an offset, 15m or 2026-01-31 08:00"}, "label.whole"),
], {group});

export const redriveButton = (group, id) => button(id ? "Redrive this letter" : "Redrive dead letters", "redrive", () => [
  el("label.whole.check", set(el("input"), {type: "checkbox", name: "toTopic"}),
    "Send to the source topic, and so to all its groups (--to-topic). Consumers that use gRPC, pull or consume in order need this."),
], {group, id});
