// Formatting of numbers for display. A missing value becomes a dash.

const orDash = format => value => (value == null || Number.isNaN(value) ? "–" : format(value));
const digits = value => String(Number(value.toPrecision(3)));

// scaled divides value by the factor of each unit for as long as it is large enough.
function scaled(value, units) {
  let i = 0;
  while (i < units.length - 1 && Math.abs(value) >= units[i][1]) value /= units[i++][1];
  return (Math.abs(value) >= 100 ? Math.round(value) : digits(value)) + units[i][0];
}

export const count = orDash(n => n.toLocaleString("en-US"));
export const compact = orDash(n => scaled(n, [["", 1000], ["k", 1000], ["M", 1000], ["B"]]));
export const rate = orDash(n => count(n >= 10 ? Math.round(n) : Number(n.toFixed(1))));
export const bytes = orDash(n => scaled(n, [[" B", 1024], [" KiB", 1024], [" MiB", 1024], [" GiB", 1024], [" TiB"]]));
export const seconds = orDash(s => scaled(s * 1e6, [[" µs", 1000], [" ms", 1000], [" s"]]));
export const clock = ms => new Date(ms).toLocaleTimeString("en-GB");

// age has the two largest units, as in "3 min 5 s".
export const age = orDash(ms => {
  if (ms < 1000) return `${Math.max(0, Math.floor(ms))} ms`;
  const s = Math.floor(ms / 1000), days = Math.floor(s / 86400);
  const parts = [[days, days === 1 ? "day" : "days"], [Math.floor(s / 3600) % 24, "h"], [Math.floor(s / 60) % 60, "min"], [s % 60, "s"]];
  const first = parts.findIndex(([n]) => n > 0);
  return parts.slice(first, first + 2).filter(([n]) => n > 0).map(part => part.join(" ")).join(" ");
});

// time returns the local date and time. A producer may store any number as its time.
export function time(ms) {
  const date = new Date(ms);
  return Number.isNaN(date.getTime()) ? String(ms) : `${date.toLocaleString("sv")}.${String(date.getMilliseconds()).padStart(3, "0")}`;
}

export const moment = ms => time(ms).slice(0, 19);

// datePattern must match every date that the server accepts. The server would read a date that
// position leaves alone in its own time zone.
const datePattern = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d?)(:\d\d(?::\d\d(?:[.,]\d+)?)?)(Z|[+-]\d\d:\d\d)?)?$/;
const endOfDay = "23:59:59.999";

// position adds the browser's time zone to a date, since the server may be in another. A date
// without a time is the start of that day, or with isEnd its last millisecond. position leaves
// offsets and durations alone. It also leaves a day that its month lacks, so that the server refuses
// it; JavaScript would take 31 February for 3 March.
export function position(text, isEnd = false) {
  const [, day, hour, rest, zone = ""] = datePattern.exec(text) ?? [];
  if (!day || new Date(day).getUTCDate() !== Number(day.slice(8))) return text;
  const timeOfDay = hour ? hour.padStart(2, "0") + rest.replace(",", ".") : isEnd ? endOfDay : "00:00";
  const date = new Date(`${day}T${timeOfDay}${zone}`);
  return Number.isNaN(date.getTime()) ? text : date.toISOString();
}

// typed undoes position, so that a form shows a time as the user has entered it.
export function typed(text, isEnd = false) {
  if (!/^\d{4}-.*Z$/.test(text) || !Date.parse(text)) return text;
  const local = time(Date.parse(text));
  return isEnd && local.endsWith(endOfDay) ? local.slice(0, 10) : local.replace(/(:00)?\.000$/, "");
}

// indented returns a JSON object or array with one value on each line, or else null. It changes only
// white space, because parsing would round large numbers and drop repeated keys.
export function indented(text) {
  try {
    if (!/^\s*[[{]/.test(text) || !JSON.parse(text)) return null;
  } catch {
    return null;
  }
  const depthMax = 40; // or the output of a hostile body would grow with the square of its size
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, depthMax))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g, token => {
    if (token === "[" || token === "{") { depth++; return token + newLine(); }
    if (token === "]" || token === "}") { depth--; return newLine() + token; }
    return token === "," ? token + newLine() : token === ":" ? ": " : token.trim();
  });
}

// hexDump formats base64 data like hexdump -C.
export function hexDump(base64) {
  const data = atob(base64), lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const row = data.slice(at, at + 16);
    const hex = [...row].map(c => c.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
    lines.push(`${at.toString(16).padStart(8, "0")}  ${hex.padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}
