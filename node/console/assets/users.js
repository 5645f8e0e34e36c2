// The view of the users and the quotas.

import * as format from "./format.js";
import {badge, el, list, muted} from "./parts.js";

const brokers = {title: "Brokers", minor: true, cell: item => item.brokers.join(", ")};
const limit = (title, field, text) => ({title, number: true, cell: q => (q[field] < 0 ? "unlimited" : q[field] ? `${text(q[field])}/s` : muted("–"))});

export const users = () => [
  list({title: "Users", resource: "users", key: u => u.name + u.brokers, filter: "Filter by name",
    empty: "No users. A broker has them with authenticationEnabled=true.", columns: [
      {title: "User", cell: u => [el("span", u.name), u.type === "Super" && badge("super", "violet"), u.status === "disable" && badge("disabled", "bad")]},
      {title: "Policies", wraps: true, cell: u => u.policies?.map(text => el("div", text)) ?? muted(u.type === "Super" ? "may do everything" : "none")},
      brokers,
    ]}),
  list({title: "Quotas on each broker", resource: "quotas", key: q => q.subject + q.brokers, empty: "No quotas.", columns: [
    {title: "Subject", cell: q => q.subject},
    limit("Messages sent", "produceMessages", format.count), limit("Bytes sent", "produceBytes", format.bytes),
    limit("Messages consumed", "consumeMessages", format.count), limit("Bytes consumed", "consumeBytes", format.bytes), brokers,
  ]}),
];
