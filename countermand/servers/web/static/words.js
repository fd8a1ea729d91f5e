// Names, times and amounts as people read them.

import { h, icon } from "./dom.js";

export const STATES = {
  open: ["Running", "do", "arrow"],
  compensating: ["Rolling back", "undo", "back"],
  committed: ["Committed", "good", "check"],
  kept: ["Failed, kept", "undo", "alert"],
  no_effect: ["Nothing changed", "calm", "check"],
  undeclared: ["Only undeclared tools", "calm", "alert"],
  compensated: ["Rolled back", "undo", "back"],
  revoked: ["Revoked", "calm", "back"],
  partly_compensated: ["Partly undone", "calm", "back"],
  needs_attention: ["Needs attention", "bad", "alert"],
};

const OF_TURNS = { kept_open: ["Not final yet", "do", "arrow"] };

/** A saga's state as people take it: "committed" and "rolled back" mean that it had an effect. */
export function stateOf(saga) {
  if (saga.state === "open" && saga.ending === "open") return "kept_open";
  if (saga.leaves_only_traces) return "revoked";
  if (saga.state === "compensated" && saga.steps?.length && saga.steps.every(hadNoEffect)) return "no_effect";
  return saga.state === "committed" && ["no_effect", "undeclared"].includes(saga.ending) ? saga.ending : saga.state;
}

function hadNoEffect({ effect, outcome, undo }) {
  return effect === "read" || (outcome === "refused" && undo.state === "none");
}

/** A saga's state as a small label. */
export function badge(state) {
  const [text, tone, sign] = STATES[state] ?? OF_TURNS[state] ?? ["Starting", "calm", "arrow"];
  return h("span", { class: ["badge", tone] }, icon(sign), text);
}

/** A text with its first letter as a capital. */
export function capitalized(words) {
  return words.charAt(0).toUpperCase() + words.slice(1);
}

/** reserve_stock as "Reserve stock". */
export function title(name) {
  return capitalized(name.replaceAll("_", " ").trim());
}

/** A duration in milliseconds. */
export function duration(milliseconds) {
  if (milliseconds < 1000) return `${Math.max(0, Math.round(milliseconds))} ms`;
  if (milliseconds < 60_000) return `${(milliseconds / 1000).toFixed(1)} s`;
  if (milliseconds < 3_600_000) return `${Math.round(milliseconds / 60_000)} min`;
  return `${(milliseconds / 3_600_000).toFixed(1)} h`;
}

/** The time between two moments; empty while one is missing. */
export function between(start, end) {
  return start && end ? duration(new Date(end) - new Date(start)) : "";
}

/** A moment, short: the time for today, otherwise with the date. */
export function moment(text) {
  const when = new Date(text);
  const today = when.toDateString() === new Date().toDateString();
  const time = when.toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
  return today ? time : `${when.toLocaleDateString([], { day: "numeric", month: "short" })} ${time}`;
}

/** 1 as "1st". */
export function ordinal(number) {
  const endings = { one: "st", two: "nd", few: "rd", other: "th" };
  return number + endings[new Intl.PluralRules("en", { type: "ordinal" }).select(number)];
}

/** "1 step", "2 steps". */
export function count(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

/** An amount in minor units of a currency. */
export function money({ amount, currency }) {
  const format = new Intl.NumberFormat("en", { style: "currency", currency, currencyDisplay: "code" });
  const digits = format.resolvedOptions().maximumFractionDigits;
  return `${(amount / 10 ** digits).toLocaleString("en", { minimumFractionDigits: digits })} ${currency.toUpperCase()}`;
}

/** Fields with their values, nested ones too, and texts with their lines. */
export function fields(values) {
  return h(
    "dl",
    { class: "fields" },
    Object.entries(values).map(([name, value]) => [
      h("dt", { title: name }, title(name)),
      h("dd", null, shown(value)),
    ]),
  );
}

function shown(value) {
  if (value === null || typeof value !== "object")
    return String(value).includes("\n") ? h("pre", { tabindex: 0 }, value) : String(value);
  if (!Object.keys(value).length) return JSON.stringify(value);
  if (Array.isArray(value)) return value.map((item) => h("div", null, shown(item)));
  const { amount, currency, ...others } = value;
  if (Number.isInteger(amount) && /^[a-z]{3}$/.test(currency) && !Object.keys(others).length) return money(value);
  return h(
    "span",
    { class: "pairs" },
    Object.entries(value).map(([name, item]) => h("span", null, h("small", null, title(name)), " ", shown(item))),
  );
}

/** The address of a saga's page. */
export function sagaLink(id) {
  return `/sagas/${encodeURIComponent(id).replaceAll("%2F", "/")}`;
}
