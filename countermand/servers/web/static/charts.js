// How orders have ended over time.

import { h } from "./dom.js";
import { STATES } from "./words.js";

const ENDINGS = ["committed", "kept", "compensated", "revoked", "partly_compensated", "needs_attention"];
const HOUR = 3_600_000;

/** The chart of an overview; nothing while there are no orders. */
export function charts({ hours }) {
  const counted = Object.entries(hours).map(([hour, states]) => [new Date(hour), states]);
  return counted.length > 0 && h("div", { class: "charts", "data-key": "charts" }, endings(counted));
}

/** The last 24 hours if all orders are in them, otherwise the last 30 days. */
function periods(counted) {
  const thisHour = Math.floor(Date.now() / HOUR) * HOUR;
  const hourly = counted.every(([hour]) => thisHour - hour < 24 * HOUR);
  const format = hourly ? { hour: "2-digit", minute: "2-digit", hourCycle: "h23" } : { day: "numeric", month: "short" };
  const now = new Date();
  const startOf = (ago) =>
    hourly ? new Date(thisHour - ago * HOUR) : new Date(now.getFullYear(), now.getMonth(), now.getDate() - ago);
  const columns = Array.from({ length: hourly ? 24 : 30 }, (_, ago) => {
    const within = counted.filter(([hour]) => hour >= startOf(ago) && hour < startOf(ago - 1));
    const counts = ENDINGS.map((state) => sum(within.map(([, states]) => states[state] ?? 0)));
    return { label: startOf(ago).toLocaleString([], format), counts };
  });
  return [hourly ? "hour" : "day", columns.reverse()];
}

function sum(numbers) {
  return numbers.reduce((total, number) => total + number, 0);
}

function inWords({ label, counts }) {
  return `${label}: ${ENDINGS.map((state, place) => `${counts[place]} ${STATES[state][0].toLowerCase()}`).join(", ")}`;
}

function endings(counted) {
  const [unit, columns] = periods(counted);
  const highest = Math.max(1, ...columns.map(({ counts }) => sum(counts)));
  const part = (number, place) =>
    number > 0 && h("i", { class: STATES[ENDINGS[place]][1], height: `${(100 * number) / highest}%` });
  const spoken = columns.filter(({ counts }) => sum(counts)).map(inWords);
  return h(
    "section",
    { class: "card" },
    h(
      "header",
      null,
      h("h2", null, `Endings by ${unit}`),
      h("p", { class: "legend" }, ENDINGS.map((state) => h("span", { class: STATES[state][1] }, STATES[state][0]))),
    ),
    h("small", null, highest.toLocaleString("en")),
    h(
      "div",
      { class: "columns", role: "img", "aria-label": spoken.join("; ") || "No order has ended" },
      columns.map((column) => h("div", { title: inWords(column) }, column.counts.map(part))),
    ),
    h("p", { class: "axis" }, [0, columns.length / 2, -1].map((place) => h("small", null, columns.at(place).label))),
  );
}
