// Effects that could not be undone, until an operator has decided each.

import { data, post } from "./api.js";
import { app, may, notice } from "./app.js";
import { empty } from "./approvals.js";
import { h, icon } from "./dom.js";
import { amounts, failures, overviewTopic, query } from "./overview.js";
import { fields, sagaLink, title } from "./words.js";

export const residuals = {
  title: () => "Needs attention",
  topics: () => ["residuals", overviewTopic({})],
  view() {
    const { residuals: held, unresponsive = [], has_more: hasMore } = data.get("residuals") ?? {};
    const healing = held?.filter((report) => !needsPerson(report));
    const { overview } = data.get(overviewTopic({}));
    return [
      h("h1", null, "Needs attention"),
      h("p", { class: "lead" }, "Orders that failed or were revoked, and could not be undone completely."),
      hasMore &&
        h("p", { class: "warning" }, "These are only the newest. ", h("a", { href: "/sagas?state=needs_attention" }, "Show all")),
      overview && failures(overview, (selection) => `/sagas?${query(selection)}`, {}, ["undo"]),
      healing?.length === 0 &&
        !undecided() &&
        empty("Nothing needs a decision", "An effect that can't be undone appears here."),
      h("div", { class: "cards" }, held?.filter(needsPerson).map(card), unresponsive.map(silentCard)),
      healing?.length > 0 && [
        h("h2", null, "Rollbacks that continue by themselves"),
        h("div", { class: "cards" }, healing.map(card)),
      ],
    ];
  },
};

/** How many sagas the page lists as waiting for a person. */
export function undecided() {
  const { residuals: held = [], unresponsive = [] } = data.get("residuals") ?? {};
  return held.filter(needsPerson).length + unresponsive.length;
}

function needsPerson({ state }) {
  return state === "needs_attention";
}

function silentCard(saga) {
  return h(
    "article",
    { class: "card", "data-key": saga },
    h("header", null, h("h2", null, h("a", { href: sagaLink(saga) }, saga))),
    h("p", null, "No worker responds for this order: start the worker of its task queue."),
  );
}

function card(saga) {
  const { id, cause, decisions, order } = saga;
  return h(
    "article",
    { class: "card", "data-key": id },
    h(
      "header",
      null,
      h("h2", null, h("a", { href: sagaLink(id) }, order?.summary || id)),
      order && h("span", { class: "soft" }, [order.user, ...amounts(order.amounts.owed).map((owed) => `${owed} still owed`)].filter(Boolean).join(" · ")),
    ),
    order?.said && h("p", { class: "soft" }, h("q", null, order.said)),
    [cause?.message, ...decisions].map((text) => text && h("p", { class: "soft" }, text)),
    saga.residuals.toReversed().map((one) => residualForm(saga, one)),
  );
}

function difference({ name, old, ours, current }) {
  return [h("h4", null, name || "The value"), fields({ before_the_call: old, after_the_call: ours, now: current })];
}

// What has come of this window's last decision on a step that is still undecided, by the saga and the step.
const attempts = new Map();

/** One residual, with the buttons for the decisions that its saga would admit. */
export function residualForm({ id: saga, offers: admitted }, residual) {
  const name = `${saga} ${residual.step_no}`;
  const { busy, problem, probeObjects } = attempts.get(name) ?? {};
  const decide = async (event, { choice, needs_reason: needsReason, despiteProbe = false }) => {
    const reason = event.target.form.elements.reason;
    reason.setCustomValidity(needsReason && !reason.value.trim() ? "Say why: it is recorded in the audit log." : "");
    if (attempts.get(name)?.busy || !reason.reportValidity()) return;
    if (choice === "done_by_hand" && !confirm(`Do you vouch that "${title(residual.tool)}" has no effect any more?`)) return;

    attempts.set(name, { busy: true });
    notice("");
    app.refresh();
    const decision = { saga, step: residual.step_no, choice, reason: reason.value, despite_probe: despiteProbe };
    const result = await post("residuals", decision).catch((error) => ({ outcome: error.message }));
    attempts.set(name, result.settled ? {} : { problem: result.outcome, probeObjects: result.probe_objects });
    // The form is gone once its step is decided, here or by somebody else.
    if (result.settled || !reason.isConnected) notice(`${title(residual.tool)}: ${result.outcome}`, result.settled);
    app.refresh();
  };
  const offers = [...(admitted[residual.step_no] ?? [])];
  if (probeObjects) offers.push({ choice: "done_by_hand", label: "It is gone all the same", needs_reason: true, despiteProbe: true });
  const button = (offer) =>
    h("button", { type: "button", "aria-disabled": busy && "true", onclick: (event) => decide(event, offer) }, offer.label);
  return h(
    "form",
    { class: "residual", "data-key": `residual-${residual.step_no}`, onsubmit: (event) => event.preventDefault() },
    h("h3", null, icon("alert"), `${title(residual.tool)} `, h("small", null, `step ${residual.step_no}`)),
    h("p", null, residual.message),
    residual.conflict?.differences.map(difference),
    h("p", { class: "soft" }, "Key ", h("code", null, residual.key)),
    may("operate") &&
      offers.length > 0 && [
        h(
          "div",
          { class: "decide", "data-key": "decide" },
          h("input", {
            name: "reason",
            "aria-label": "Note",
            placeholder: "Note, for the audit log",
            maxlength: 1000,
            oninput: (event) => event.target.setCustomValidity(""),
          }),
          offers.map(button),
        ),
        problem && h("p", { class: "problem", role: "alert" }, problem.charAt(0).toUpperCase(), problem.slice(1)),
      ],
  );
}
