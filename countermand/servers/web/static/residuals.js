// Effects that could not be undone, until an operator has decided each.

import { data } from "./api.js";
import { act, may } from "./app.js";
import { empty } from "./approvals.js";
import { h, icon } from "./dom.js";
import { fields, sagaLink, title } from "./words.js";

export const residuals = {
  title: () => "Residuals",
  topics: () => ["residuals"],
  view() {
    const { residuals: held, unresponsive = [] } = data.get("residuals") ?? {};
    const healing = held?.filter((report) => !needsPerson(report));
    return [
      h("h1", null, "Residuals"),
      h("p", { class: "lead" }, "Effects that remain although their order did not commit."),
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

function needsPerson({ saga }) {
  return saga.state === "needs_attention";
}

function silentCard(saga) {
  return h(
    "article",
    { class: "card", "data-key": saga },
    h("header", null, h("h2", null, h("a", { href: sagaLink(saga) }, saga))),
    h("p", null, "No worker responds for its residuals: start the worker of its task queue."),
  );
}

function card({ saga, decisions, order }) {
  return h(
    "article",
    { class: "card", "data-key": saga.id },
    h(
      "header",
      null,
      h("h2", null, h("a", { href: sagaLink(saga.id) }, order?.summary || saga.id)),
      order && h("span", { class: "soft" }, [order.user, ...order.money].filter(Boolean).join(" · ")),
    ),
    saga.cause && h("p", { class: "soft" }, saga.cause.message),
    saga.residuals.toReversed().map((one) =>
      residualForm(
        saga.id,
        one,
        decisions.filter((past) => past.decision.step_no === one.step_no),
      ),
    ),
  );
}

/** The choices that need a note. */
const NOTES = {
  give_up: "Say why the effect may remain",
  done_by_hand: "Say how you have undone it",
  accept: "Say why the order may stand as it is",
};

/** What an operator can decide, each with its button's text and whether it is the usual choice. */
function choices({ status, conflict }) {
  if (conflict?.fingerprint === "not_undoable")
    return [
      ["retry", "Ask again"],
      ["overwrite", "Undo all steps"],
      ["keep", "Undo the other steps"],
      ["accept", "Accept the order", true],
    ];
  if (conflict)
    return [
      ["retry", "Undo again"],
      ...(conflict.fingerprint ? [["overwrite", "Overwrite their change"]] : []),
      ["keep", "Keep their change", true],
    ];
  if (status === "in_effect") return [["give_up", "Leave it"], ["done_by_hand", "I undid it"], ["accept", "Accept the order", true]];
  const retry = status === "waiting" ? ["retry", "Undo out of order"] : ["retry", "Undo again", true];
  return [["give_up", "Leave it"], ["done_by_hand", "I undid it"], retry];
}

function difference({ name, old, ours, current }) {
  return [h("h4", null, name || "The value"), fields({ before_the_call: old, after_the_call: ours, now: current })];
}

/** One residual, with the buttons to decide it. */
export function residualForm(saga, residual, decisions = []) {
  const decide = async (event, choice) => {
    const form = event.target.closest("form");
    const reason = form.elements.reason;
    if (choice in NOTES && !reason.value.trim()) {
      reason.setCustomValidity(`${NOTES[choice]}: it is recorded in the audit log.`);
      reason.reportValidity();
      return;
    }
    if (choice === "done_by_hand" && !confirm(`Do you vouch that "${title(residual.tool)}" has no effect any more?`)) return;
    const buttons = [...form.querySelectorAll("button")];
    for (const button of buttons) button.disabled = true;
    await act("residuals", { saga, step: residual.step_no, choice, reason: reason.value });
    for (const button of buttons) button.disabled = false;
  };
  return h(
    "form",
    { class: "residual", "data-key": `residual-${residual.step_no}`, onsubmit: (event) => event.preventDefault() },
    h("h3", null, icon("alert"), `${title(residual.tool)} `, h("small", null, `step ${residual.step_no}`)),
    h("p", null, residual.message),
    residual.conflict?.differences.map(difference),
    h("p", { class: "soft" }, "Key ", h("code", null, residual.key)),
    decisions.map((past) => h("p", { class: "soft" }, `${past.decision.by}: ${past.detail}`)),
    may("operate") &&
      h(
        "div",
        { class: "decide" },
        h("input", {
          name: "reason",
          "aria-label": "Note",
          placeholder: "Note, for the audit log",
          maxlength: 1000,
          oninput: (event) => event.target.setCustomValidity(""),
        }),
        choices(residual).map(([choice, text, main]) =>
          h("button", { type: "button", class: main && "main", onclick: (event) => decide(event, choice) }, text),
        ),
      ),
  );
}
