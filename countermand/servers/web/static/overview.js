// The figures of some orders: their endings, their money, and what has failed. Each links to the orders that it counts.

import { may } from "./app.js";
import { h, icon } from "./dom.js";
import { STATES, count, money, title } from "./words.js";

const ENDINGS = ["open", "committed", "kept", "compensating", "compensated", "revoked", "partly_compensated", "needs_attention", "no_effect", "undeclared"];
const ALWAYS_SHOWN = ["open", "committed", "compensated", "needs_attention"];

export const MONEY = {
  taken: ["Taken", "Charged, also if it was returned since"],
  held: ["Held", "Reserved, and not charged"],
  returned: ["Returned", "Paid back"],
  owed: ["Still owed", "Charged by orders that failed or were revoked"],
  in_doubt: ["In doubt", "Only its provider can tell"],
};

const PARTS = {
  call: ["Calls that failed", "No call has failed."],
  undo: ["Undos that are failing", "No undo is failing."],
};

/** The parameters that have a value, for an address. */
export function query(parameters) {
  return new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
}

/** The live topic of the figures for some filters. */
export function overviewTopic(filters) {
  return `overview:${query(filters)}`;
}

/** Amounts by currency, as lines of text. */
export function amounts(byCurrency = {}) {
  return Object.entries(byCurrency).map(([currency, amount]) => money({ amount, currency }));
}

/** The number of orders with each ending. `link` makes the address of a selection. */
export function tiles(counts, current, link) {
  return h(
    "nav",
    { class: "tiles", "data-key": "tiles", "aria-label": "Orders by ending" },
    ENDINGS.filter((ending) => counts?.[ending] > 0 || ending === current || ALWAYS_SHOWN.includes(ending)).map((ending) =>
      h(
        "a",
        {
          href: link(ending === current ? {} : { ending }),
          class: ["tile", counts?.[ending] > 0 && STATES[ending][1]],
          "aria-current": ending === current && "true",
          "data-key": ending,
        },
        h("strong", null, counts ? counts[ending].toLocaleString("en") : "–"),
        h("span", null, STATES[ending][0]),
      ),
    ),
  );
}

/** The five amounts, and what they leave out. Orders that move no money show none. */
export function moneyFigures({ money: sums, unknown, uncounted }, link) {
  const figure = ([kind, [name, meaning]]) => {
    const lines = amounts(sums[kind]);
    const isAlarm = lines.length > 0 && ["owed", "in_doubt"].includes(kind);
    const values = lines.length ? lines.map((line) => h("strong", null, line)) : h("strong", { class: "soft" }, "–");
    const properties = { class: ["sum", isAlarm && "bad"], href: lines.length > 0 && link({ money: kind }), "data-key": kind };
    return h("a", properties, h("span", null, name), values, h("small", null, meaning));
  };
  const hasMoney = unknown > 0 || Object.values(sums).some((sum) => amounts(sum).length);
  return [
    hasMoney && h("nav", { class: "card sums", "data-key": "sums", "aria-label": "Money" }, Object.entries(MONEY).map(figure)),
    unknown > 0 &&
      h(
        "p",
        { class: "warning", "data-key": "unknown" },
        icon("alert"),
        h("span", null, h("a", { href: link({ money: "unknown" }) }, count(unknown, "order")), " may have moved more money, in an amount that is not known."),
      ),
    uncounted > 0 && h("p", { class: "soft", "data-key": "uncounted" }, `Not counted yet: the latest money and failures of ${count(uncounted, "order")}.`),
  ];
}

/** A cause with its tool. */
export function cause({ tool, message }) {
  return [tool && h("strong", null, title(tool)), tool && " ", h("span", null, tool ? message : title(message))];
}

/** The failures of calls and of undos, by tool and cause. `filters` are those of the overview. */
export function failures({ failures: all, other_failures: others }, link, filters, parts = Object.keys(PARTS)) {
  const row = (failure) =>
    h(
      "li",
      { "data-key": failure.id },
      h("p", null, cause(failure)),
      h("a", { href: link({ failure: failure.id }) }, count(failure.sagas, "order")),
      failure.of === "undo" && may("operate") && h("a", { class: "retry", href: `/retry?${query({ ...filters, failure: failure.id })}` }, "Undo all again …"),
    );
  const card = (part) => {
    const rows = all.filter(({ of }) => of === part);
    const [heading, none] = PARTS[part];
    return h("section", { class: "card", "data-key": part }, h("h2", null, heading), rows.length ? h("ol", null, rows.map(row)) : h("small", null, none));
  };
  return (
    all.some(({ of }) => parts.includes(of)) && [
      h("div", { class: "causes", "data-key": "causes" }, parts.map(card)),
      others > 0 && h("p", { class: "soft" }, `${count(others, "rarer cause")} not shown. Choose a shorter period, or a tool.`),
    ]
  );
}
