// The parts from which views are built. A part is {node, update}: update is called once a second
// and may return a promise.

import * as format from "./format.js";

// el creates an element from "tag.class.class". Children that are strings become text, never markup.
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = document.createElement(tag);
  if (classes.length > 0) node.className = classes.join(" ");
  node.append(...children.flat().filter(child => child != null && child !== false));
  return node;
}

export const set = Object.assign;

const search = params => new URLSearchParams(Object.entries(params).filter(([, value]) => value != null && value !== "")).toString();

export const address = (view, params = {}) => `#${view}?${search(params)}`;
export const link = (text, view, params) => set(el("a", text), {href: address(view, params)});
export const badge = (text, tone) => el(tone ? `span.badge.${tone}` : "span.badge", text);
export const muted = text => el("span.muted", text);
export const quiet = text => (text === "0" || text === "–" ? muted(text) : text);
export const card = (title, extras, ...content) => el("section.card", el("div.head", el("h2", title), extras), ...content);

// pageButton stays enabled for the browser while there is no such page, or it would lose the focus.
export const pageButton = (text, turn) => set(el("button", text), {onclick: ({target}) => target.ariaDisabled === "true" || turn()});

export const field = (label, name, properties, selector = "label") =>
  el(selector, label, set(el("input"), {name, spellcheck: false, autocomplete: "off"}, properties));
export const choice = (label, name, options) =>
  el("label", label, set(el("select", options.map(([value, text]) => set(el("option", text), {value}))), {name}));

// api and post return the JSON of a resource, or throw the server's explanation.
export const api = (resource, params = {}) =>
  request(`${resource}?${search(params)}`, {signal: AbortSignal.timeout(45000)}, "the broker does not respond");
export const post = (resource, body) =>
  request(resource, {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(body)},
    "the broker does not respond; a confirmed change may or may not have been made");

async function request(path, options, silence) {
  let response, text;
  try {
    // fetch refuses a relative address if that of the page has a password.
    response = await fetch(new URL(`api/${path}`, location.origin + location.pathname), options);
    text = await response.text();
  } catch {
    throw new Error(silence);
  }
  if (response.ok) return JSON.parse(text);
  throw set(new Error(response.headers.get("Content-Type") === "application/json" ? JSON.parse(text).error : text), {status: response.status});
}

// patch gives parent the children in fresh, but keeps the nodes that are unchanged, and with them
// the user's focus and selection. If it has to replace the link that has the focus, the focus goes to
// the link with the same target, or else to the link with the same text in the same row.
export function patch(parent, fresh) {
  const focused = document.activeElement, row = [...parent.children].findIndex(child => child.contains(focused));
  replaceChanged(parent, fresh);
  if (row < 0 || focused.isConnected) return;
  const linksIn = node => [...node?.querySelectorAll("a") ?? []];
  const successor = linksIn(parent).find(a => a.href === focused.href)
    ?? linksIn(parent.children[row]).find(a => a.textContent === focused.textContent);
  successor?.focus({preventScroll: true});
}

function replaceChanged(parent, fresh) {
  fresh.forEach((node, i) => {
    const old = parent.children[i];
    if (!old) parent.append(node);
    else if (node.tagName === "TR") replaceChanged(old, [...node.children]);
    else if (!old.isEqualNode(node)) old.replaceWith(node);
  });
  while (parent.children.length > fresh.length) parent.lastChild.remove();
}

// lagCell shows an item's lag with a bar that compares it with the others of its page.
export function lagCell(item, {page}) {
  const fill = el("i");
  fill.style.width = item.lag > 0 ? `${Math.max(4, 100 * item.lag / Math.max(...page.items.map(other => other.lag)))}%` : "0";
  return [item.lag > 0 ? format.count(item.lag) : muted("0"), el("span.bar", fill)];
}

// cellOf returns a th or a td of a column. On a narrow screen, a minor column is left out.
function cellOf(tag, {number, minor, wraps, isLag}, content) {
  return el([tag, number && "number", minor && "minor", wraps && "wraps", isLag && "lag"].filter(Boolean).join("."), content);
}

// table is a card with the items that rows returns. It is hidden while there are none.
export function table({title, columns, rows}) {
  const body = el("tbody"), head = el("tr", columns.map(column => cellOf("th", column, column.title)));
  const node = card(title, null, el("div.scroll", el("table", el("thead", head), body)));
  function update() {
    const items = rows() ?? [];
    patch(body, items.map(item => el("tr", columns.map(column => cellOf("td", column, column.cell(item))))));
    node.hidden = items.length === 0;
  }
  return {node, update};
}

// list is a card with one page of an API resource. A column is {title, cell, sort} and the flags of cellOf.
// cell(item, {page, rate}) returns its content, where rate(field) is the item's increase per second.
// With more, the list has no pager but a link to that view. Unless it is transient, the list keeps its
// filter, order and page in the address, as in "topics.q=order", so that Back and a reload restore them.
export function list({title, resource, params = {}, key, columns, empty, filter, system, more, actions, onPage, transient}) {
  const prefix = `${resource}.`, addressed = () => new URLSearchParams(location.hash.split("?")[1]);
  const kept = name => addressed().get(prefix + name);
  const query = {limit: 25, ...params, offset: Number(kept("offset")), q: kept("q"), system: kept("system"), sort: kept("sort") ?? params.sort};
  const body = el("tbody"), note = set(el("p.note"), {hidden: true}), range = el("span"), warnings = el("div");
  let previous, drawnAt, latest = 0;

  function change(changes) {
    const all = addressed();
    for (const [name, value] of Object.entries({offset: 0, ...changes})) {
      query[name] = value;
      if (value || name === "sort") all.set(prefix + name, value);
      else all.delete(prefix + name);
    }
    if (node.isConnected && !transient) history.replaceState(null, "", `${location.hash.split("?")[0]}?${all}`);
    markOrder();
    update();
  }
  const back = pageButton("Previous", () => change({offset: Math.max(0, query.offset - query.limit)}));
  const forward = pageButton("Next", () => change({offset: query.offset + query.limit}));
  const pager = set(el("div.pager", range, back, forward), {hidden: true});

  const isSortable = ({sort}) => sort !== undefined && !more;
  const head = el("tr", columns.map(column =>
    cellOf("th", column, isSortable(column) ? set(el("button", column.title), {onclick: () => change({sort: column.sort})}) : column.title)));
  const markOrder = () => columns.forEach((column, i) => {
    head.children[i].ariaSort = isSortable(column) && column.sort === (query.sort ?? "") ? (column.sort ? "descending" : "ascending") : null;
  });

  function draw(page) {
    const before = new Map(previous?.items.map(item => [key(item), item]));
    patch(body, page.items.map(item => {
      const old = before.get(key(item));
      const rate = field => (old && item[field] >= old[field] ? (item[field] - old[field]) * 1000 / (page.time - previous.time) : null);
      return el("tr", columns.map(column => {
        const td = cellOf("td", column, column.cell(item, {page, rate}));
        return td.textContent.length > 30 && !column.wraps ? set(td, {title: td.textContent}) : td;
      }));
    }));
    const remark = page.leftOut ? `The lag of ${format.count(page.leftOut)} subscriptions is missing: there are too many.`
      : page.total > 0 || page.notes ? "" : query.q ? "Nothing matches the filter." : empty;
    set(note, {className: "note", textContent: remark, hidden: !remark});
    patch(warnings, (page.notes ?? []).map(text => el("p.warning", text)));
    range.textContent = `${page.offset + 1}–${page.offset + page.items.length} of ${format.count(page.total)}`;
    pager.hidden = Boolean(more) || page.total <= query.limit;
    back.ariaDisabled = page.offset === 0;
    forward.ariaDisabled = page.offset + page.items.length >= page.total;
    node.className = "card";
    previous = page;
    drawnAt = Date.now();
    onPage?.(page);
  }

  async function update() {
    const mine = ++latest;
    try {
      const page = await api(resource, query);
      if (mine !== latest) return;
      if (page.items.length === 0 && query.offset > 0) change({}); // the list has shrunk
      else draw(page);
    } catch (error) {
      if (mine !== latest) return;
      const isMissing = error.status === 404; // the topic or the group of the page does not exist
      const age = drawnAt && !isMissing ? `; this list is from ${format.moment(drawnAt)}` : "";
      set(note, {className: "note bad", textContent: error.message + age, hidden: false});
      node.className = isMissing ? "card missing" : "card stale";
    }
  }

  markOrder();
  const extras = [
    system && el("label.muted", set(el("input"), {type: "checkbox", checked: query.system === "true", onchange: e => change({system: e.target.checked})}), system),
    filter && set(el("input"), {type: "search", value: query.q, placeholder: filter, ariaLabel: filter, oninput: e => change({q: e.target.value})}),
    more && link("Show all", more),
    actions,
  ].flat();
  const node = card(title, extras, warnings, el("div.scroll", el("table", el("thead", head), body)), note, pager);
  return {node, update};
}

const darkMode = matchMedia("(prefers-color-scheme: dark)");

// chart plots fields of samples over time. A series is {field, label, color}, where color is the
// name of a CSS variable. The legend shows the values under the cursor, or else the latest.
// Values more than gap milliseconds apart are not joined.
// marks returns times to mark, each {from, to, text}. A caption has the text of the mark that is
// nearest to the cursor, or else of the longest.
export function chart({title, samples, series, text, logarithmic, gap, marks = () => []}) {
  const color = name => () => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  const values = series.map(() => el("b")), area = el("div.chart"), height = 172;
  let shown = [];
  const showValues = at => series.forEach(({field}, i) => {
    const isRecent = s => samples.at(-1).time - s.time < 30000;
    values[i].textContent = text((at == null ? samples.findLast(s => s[field] != null && isRecent(s)) : shown[at])?.[field]);
  });
  const caption = set(el("p.key.bad.caption"), {hidden: true});
  function showMark(u) {
    const time = u.posToVal(u.cursor.left, "x"), distance = m => (u.cursor.left >= 0 ? Math.max(m.from - time, time - m.to) : m.from - m.to);
    const nearest = marks().reduce((best, m) => (distance(best) < distance(m) ? best : m), marks()[0]);
    set(caption, {textContent: nearest?.text, title: nearest?.text, hidden: !nearest});
  }
  function drawMarks(u) {
    u.ctx.fillStyle = `${color("red")()}70`;
    for (const {from, to} of marks().filter(m => m.to >= u.scales.x.min && m.from <= u.scales.x.max)) {
      const left = Math.max(u.valToPos(from, "x", true), u.bbox.left);
      u.ctx.fillRect(left, u.bbox.top, Math.max(u.valToPos(to, "x", true) - left, 2 * devicePixelRatio), u.bbox.height);
    }
  }
  const axis = {stroke: color("muted"), font: "11px Inter, system-ui, sans-serif", ticks: {show: false}};
  const plot = new uPlot({
    width: 300, height, ms: 1, padding: [8, 26, 0, 0], legend: {show: false}, cursor: {y: false, drag: {x: false}},
    hooks: {setCursor: [u => showValues(u.cursor.idx), showMark], drawAxes: [drawMarks]},
    scales: {
      x: {range: () => [Math.min(samples[0]?.time ?? Infinity, (samples.at(-1)?.time ?? Date.now()) - 30000), samples.at(-1)?.time ?? Date.now()]},
      y: logarithmic ? {distr: 3, range: (_, low, high) => uPlot.rangeLog(Math.min(low ?? 1, 1e-5), Math.max(high ?? 0, 1e-3), 10, true)}
        : {range: (_, low, high) => [0, Math.max(high * 1.15, 1)]},
    },
    axes: [
      {...axis, size: 30, gap: 9, space: 70, incrs: [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800].map(s => s * 1000), grid: {show: false}, values: (_, ticks) => ticks.map(format.clock)},
      {
        ...axis, size: 58, grid: {stroke: color("line"), width: 1}, values: (_, ticks) => ticks.map(text), filter: (_, ticks) => ticks,
        ...logarithmic && {splits: (_, __, low, high) => [1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1, 10].filter(v => v >= low * 0.99 && v <= high * 1.01)},
      },
    ],
    series: [{}, ...series.map(s => ({
      stroke: color(s.color), width: 1.75, points: {show: () => Boolean(logarithmic) || samples.length < 4, size: 3, fill: color(s.color)},
      fill: logarithmic ? undefined : () => `${color(s.color)()}18`,
    }))],
  }, [[], ...series.map(() => [])], area);
  const update = () => {
    shown = samples.flatMap((s, i) => (s.time - samples[i - 1]?.time > gap ? [{time: s.time - gap}, s] : [s]));
    plot.setData([shown.map(s => s.time), ...series.map(({field}) => shown.map(s => s[field] ?? null))]);
    showValues(plot.cursor.idx);
    showMark(plot);
  };
  const resized = new ResizeObserver(([entry]) => plot.setSize({width: entry.contentRect.width, height}));
  resized.observe(area);
  darkMode.addEventListener("change", update);
  return {
    node: card(title, series.map((s, i) => el(`span.key.${s.color}`, s.label, values[i])), area, caption),
    update,
    close() { darkMode.removeEventListener("change", update); resized.disconnect(); plot.destroy(); },
  };
}

// trend is the charts of the last hour, for the group or the topic in params, or else for all.
export function trend(params, lagTitle = "Lag") {
  const samples = [], warnings = el("div.card"), shared = {samples, text: format.compact, gap: 15000};
  const charts = [
    chart({...shared, title: lagTitle, series: [{field: "lag", label: "messages", color: "amber"}]}),
    chart({...shared, title: "Messages per second", series: [{field: "in", label: "in", color: "blue"}, {field: "consumed", label: "consumed", color: "teal"}]}),
  ];
  let due = 0, isClosed = false;
  async function update() {
    if (Date.now() < due) return;
    due = Date.now() + 3000; // a point is added only every ten seconds
    const {points, notes} = await api("trend", params).catch(error => ({points: [...samples], notes: [error.message]}));
    if (isClosed) return;
    samples.splice(0, samples.length, ...points);
    patch(warnings, (notes ?? []).map(text => el("p.warning", text)));
    warnings.hidden = !notes;
    charts.forEach(part => part.update());
  }
  warnings.hidden = true;
  return {
    node: el("div.stack", warnings, el("div.row", charts.map(part => part.node))),
    update,
    close() { isClosed = true; charts.forEach(part => part.close()); },
  };
}
