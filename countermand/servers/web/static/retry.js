// One decision for many orders: the undos that have failed for one cause run again, after a preview.

import { get, post } from "./api.js";
import { app, notice } from "./app.js";
import { empty } from "./approvals.js";
import { h, icon } from "./dom.js";
import { amounts, cause } from "./overview.js";
import { count, sagaLink } from "./words.js";

const RESULTS = {
  undone: ["Undone", "good", "check"],
  not_undone: ["Not undone", "bad", "alert"],
  skipped: ["Not retried", "calm", "arrow"],
};

// The preview of one visit to this page, and what has come of each of its orders.
let shown = {};

async function read() {
  // The entry of the browser's history stands for the visit, so that a later one gets a new preview.
  const own = { visit: Math.random(), results: new Map(), isBusy: false };
  history.replaceState(own.visit, "");
  shown = own;
  Object.assign(own, await get(`retries${location.search}`).catch((problem) => ({ problem })));
  app.refresh();
}

function remaining({ sagas, results }) {
  return sagas.filter(({ id }) => [undefined, "not_undone"].includes(results.get(id)?.result)).map(({ id }) => id);
}

async function run(event) {
  event.preventDefault();
  const own = shown;
  const decision = { failure: own.sagas[0].undos[0].id, reason: event.target.elements.reason.value };
  const waiting = remaining(own);
  for (const id of waiting) own.results.delete(id);
  own.isBusy = true;
  notice("");
  app.refresh();
  try {
    while (waiting.length) {
      const { results } = await post("retries", { ...decision, sagas: waiting.splice(0, own.at_once) });
      for (const result of results) own.results.set(result.id, result);
      app.refresh();
    }
  } catch (error) {
    notice(error.message);
  }
  own.isBusy = false;
  app.refresh();
}

export const retry = {
  title: () => "Undo again",
  topics: () => ["residuals"],
  view() {
    if (history.state !== shown.visit) read();
    const { sagas, problem, has_more: hasMore } = shown;
    return [
      h("p", { class: "crumbs" }, h("a", { href: "/residuals" }, "Needs attention")),
      h("h1", null, "Undo again"),
      problem && empty("Nothing to show here", problem.message, "lock"),
      sagas?.length === 0 && empty("Nothing to retry", "No undo is failing for this cause now."),
      sagas?.length > 0 && [
        h("p", { class: "chosen" }, "Failing undo: ", cause(sagas[0].undos[0])),
        h("p", { class: "soft" }, "This undo runs again for each order below. Once it succeeds, the undos that wait for it follow."),
        hasMore && h("p", { class: "warning" }, `These are the newest ${count(sagas.length, "order")}. Reload this page afterwards for the next.`),
        progress(shown),
        controls(shown),
        h("table", { class: "list orders", "data-key": "orders" }, head(), h("tbody", null, sagas.map(row))),
      ],
    ];
  },
};

function progress({ sagas, results, isBusy }) {
  const [settled, failed, skipped] = Object.keys(RESULTS).map((kind) => [...results.values()].filter(({ result }) => result === kind).length);
  const part = (kind, number) => number > 0 && h("i", { class: kind, width: `${(100 * number) / sagas.length}%`, "data-key": kind });
  const text = [`Succeeded for ${settled} of ${count(sagas.length, "order")}`, failed > 0 && `not for ${failed}`, skipped > 0 && `${skipped} not retried`, isBusy && "keep this page open"];
  return (
    (isBusy || results.size > 0) && [
      h("div", { class: "bar", "data-key": "bar" }, part("good", settled), part("bad", failed), part("calm", skipped)),
      h("p", { class: "legend", role: "status", "data-key": "legend" }, text.filter(Boolean).join(", ")),
    ]
  );
}

function controls(preview) {
  const left = remaining(preview).length;
  return (
    left > 0 &&
    h(
      "form",
      { class: "decide retrying", "data-key": "decide", onsubmit: run },
      h("input", { name: "reason", "aria-label": "Note", placeholder: "Note, for the audit log", maxlength: 1000 }),
      h("button", { class: "main", disabled: preview.isBusy }, `Undo ${count(left, "order")} again`),
    )
  );
}

function head() {
  return h("thead", null, h("tr", null, ["Order", "User", "Still owed", "Result"].map((text) => h("th", { scope: "col" }, text))));
}

function row({ id, user, summary, owed }) {
  const result = shown.results.get(id);
  const [text, tone, sign] = RESULTS[result?.result] ?? [];
  return h(
    "tr",
    { "data-key": id },
    h("td", { class: "request" }, h("a", { href: sagaLink(id) }, summary || id), result && h("small", null, result.outcome)),
    h("td", { class: "who", title: user }, user),
    // What is owed after a retry depends on the undos that follow it.
    h("td", null, (!result || result.result === "not_undone") && amounts(owed).join(", ")),
    h("td", null, result && h("span", { class: ["badge", tone] }, icon(sign), text)),
  );
}
