// One saga in full: its track, what remains of it, and its audit entries.

import { data, get } from "./api.js";
import { act, app, may } from "./app.js";
import { elements, h, icon } from "./dom.js";
import { residualForm } from "./residuals.js";
import { isRevocable, revokeButton } from "./revocations.js";
import { spoken, summary, track } from "./track.js";
import { badge, moment, ordinal, stateOf } from "./words.js";

// The audit log of the shown saga; it grows when the saga closes.
let audit = { key: "", receipts: [], problem: "" };

async function readAudit(saga) {
  const key = `${saga.id} ${saga.state} ${saga.running} ${saga.decisions.length}`;
  if (audit.key === key) return;
  audit = { key, receipts: [], problem: "" };
  // The entries are written just after the saga has closed.
  for (let tries = 0; tries < 10 && audit.key === key && !audit.receipts.length; tries += 1) {
    const found = await get(`audit/${encodeURIComponent(saga.id)}`).catch((error) => ({ receipts: [], problem: error.message }));
    if (audit.key !== key) return;
    audit = { key, ...found };
    app.refresh();
    await new Promise((wake) => setTimeout(wake, 500));
  }
}

export const saga = {
  title: (id) => data.get(`saga:${id}`)?.saga?.summary || "Order",
  topics: (id) => [`saga:${id}`],
  view(id) {
    const shown = data.get(`saga:${id}`)?.saga;
    if (!shown) return [h("h1", null, "Order")];
    if (may("inspect")) readAudit(shown);
    document.getElementById("status").textContent = spoken(shown);
    return [
      h("p", { class: "crumbs" }, h("a", { href: "/sagas" }, "Orders")),
      h("div", { class: "head" }, h("h1", null, shown.summary || "No effect"), badge(stateOf(shown))),
      shown.said && h("blockquote", null, shown.said),
      h(
        "p",
        { class: "soft" },
        `Started ${moment(shown.started)}${shown.by ? ` by ${shown.by}` : ""} · ${summary(shown)}`,
        links(shown),
      ),
      guidance(shown),
      (shown.running || shown.steps.length > 0) && track(shown),
      remains(shown),
      actions(shown),
      h("p", { class: "soft saga-id", "data-key": "id" }, "Saga ", h("code", null, id)),
      may("inspect") && receipts(),
    ];
  },
};

function guidance({ guidance: { meaning, cause, remains: left, next_step: nextStep }, decisions, ending, answer }) {
  const isExplained = ["no_effect", "undeclared"].includes(ending) && answer.length > 0;
  return h(
    "section",
    { class: "card guidance", "data-key": "guidance" },
    h("p", null, [cause, meaning, left].join(" ")),
    isExplained && [h("p", { class: "soft" }, "The agent answered:"), h("blockquote", null, elements(answer))],
    decisions.map((text) => h("p", { class: "soft" }, text)),
    may("inspect") && h("p", null, h("strong", null, "Next: "), nextStep),
  );
}

function remains(shown) {
  if (shown.running || !["compensating", "needs_attention"].includes(shown.state) || !shown.residuals.length) return null;
  return h(
    "section",
    { class: "card", "data-key": "remains" },
    h("h2", null, "Not undone yet"),
    shown.residuals.toReversed().map((residual) => residualForm(shown, residual)),
  );
}

function links(shown) {
  const chat = shown.id.match(/^([^/]+)\/t\d+$/);
  return [
    chat && [" · ", h("a", { href: `/chat/${chat[1]}` }, "Conversation")],
    app.me.temporal && [
      " · ",
      h("a", { href: `${app.me.temporal}/workflows/${encodeURIComponent(shown.id)}`, rel: "noreferrer" }, "Temporal"),
    ],
  ];
}

function actions(shown) {
  if (shown.running && shown.state === "open") return may("stop") && stopButton(shown);
  return isRevocable(shown) && h("div", { class: "controls" }, revokeButton("Revoke this order …", { id: shown.id }));
}

/** Stops a running saga. */
export function stopButton(shown) {
  const stop = async (event) => {
    event.target.disabled = true;
    await act("stop", { saga: shown.id });
    event.target.disabled = false;
  };
  return h(
    "button",
    { type: "button", class: "danger stop", "data-key": "stop", onclick: stop },
    icon("back"),
    "Stop and undo",
  );
}

function receipts() {
  const { receipts: found, problem } = audit;
  return h(
    "section",
    { class: "audit", "data-key": "audit" },
    h("h2", null, "Audit log"),
    problem && h("p", { class: "soft" }, problem),
    !problem && !found.length && h("p", { class: "soft" }, "The entries appear when the saga has ended."),
    found.map((receipt, place) =>
      h(
        "details",
        { class: "card", "data-key": `receipt-${receipt.leaf}` },
        h(
          "summary",
          null,
          receipt.problems.length
            ? h("span", { class: "badge bad" }, icon("alert"), "Changed after signing")
            : h("span", { class: "badge good" }, icon("check"), "Signature valid"),
          ` ${ordinal(place + 1)} receipt, ${receipt.entries.length} entries `,
          h("small", null, `leaf ${receipt.leaf}, signed by ${receipt.key}`),
        ),
        receipt.problems.map((text) => h("p", { class: "problem" }, text)),
        h("ol", { class: "entries" }, receipt.entries.map(entry)),
      ),
    ),
  );
}

function entry({ time, actor, kind, seq, ...more }) {
  const shown = Object.entries(more).filter(([, value]) => value !== null && typeof value !== "object");
  return h(
    "li",
    null,
    h("time", null, moment(time)),
    " ",
    h("strong", null, kind),
    ` by ${actor} `,
    h("small", null, shown.map(([name, value]) => `${name} ${value}`).join(", ")),
  );
}
