// The calls that wait for a person's decision.

import { data } from "./api.js";
import { act, app, may } from "./app.js";
import { h, icon } from "./dom.js";
import { fields, moment, money, sagaLink, title } from "./words.js";

export const approvals = {
  title: () => "Approvals",
  topics: () => ["approvals"],
  view() {
    const waiting = data.get("approvals")?.approvals;
    return [
      h("h1", null, "Approvals"),
      h("p", { class: "lead" }, "These calls run only if you approve them."),
      waiting?.length === 0 &&
        empty("Nothing waits for you", "When an agent needs a person's approval, the call appears here."),
      h("div", { class: "cards" }, waiting?.map(card)),
    ];
  },
};

/** An empty list, with what would be in it. */
export function empty(heading, text, sign = "check") {
  return h("div", { class: ["empty", sign] }, icon(sign), h("h2", null, heading), h("p", null, text));
}

function card(request) {
  return h(
    "article",
    { class: "card", "data-key": request.id },
    h(
      "header",
      null,
      h("h2", null, title(request.tool), request.by && ` for ${request.by}`),
      h("a", { href: sagaLink(request.saga) }, "Show the order"),
    ),
    approvalForm(request, request.subjects),
  );
}

/** What a call is about: the result that its ids go back to. The call itself is one click away. */
function purchase(request, subjects) {
  if (!subjects.length) return fields(request.args);
  // An id that no earlier result explains stays in view: it may be the payee's.
  const explained = subjects.flatMap(({ result }) => Object.entries(result).map((field) => JSON.stringify(field)));
  const matters = (field) => !(/(_id|Id)s?$/.test(field[0]) && explained.includes(JSON.stringify(field)));
  const described = (values) => fields(Object.fromEntries(Object.entries(values).filter(matters)));
  return [
    h(
      "div",
      { class: "subjects" },
      subjects.map(({ tool, result }) => [h("h3", null, title(tool)), described(result)]),
    ),
    described(request.args),
    h("details", { class: "exact" }, h("summary", null, "The exact call"), fields(request.args)),
  ];
}

/** A call, what it is about, and the buttons to decide. */
export function approvalForm(request, subjects) {
  const decide = async (event, granted) => {
    const form = event.target.closest("form");
    const buttons = [...form.querySelectorAll("button")];
    for (const button of buttons) button.disabled = true;
    const reason = form.elements.reason.value;
    await act("approvals", { id: request.id, digest: request.digest, granted, reason });
    for (const button of buttons) button.disabled = false;
  };
  return h(
    "form",
    { class: "approval", "data-key": `approve-${request.id}`, onsubmit: (event) => event.preventDefault() },
    h(
      "p",
      null,
      request.agent ? ["The agent ", h("strong", null, request.agent)] : "The plan",
      [" wants to call ", h("code", null, request.tool)],
      request.cost && [" for ", h("strong", null, money(request.cost))],
      ".",
    ),
    purchase(request, subjects),
    request.current && [h("h3", null, "Current values"), fields(request.current)],
    request.origins.map((origin) => h("p", null, h("strong", null, "Check: "), `${origin}.`)),
    h(
      "p",
      { class: "soft" },
      `Undo: ${request.undo}`,
      h("br"),
      `Rule: ${request.rule}. Expires ${moment(request.expires)}.`,
    ),
    request.requester && h("p", null, `Requested by ${request.requester}: another person must approve it.`),
    may("approve") &&
      h(
        "div",
        { class: "decide" },
        h("input", { name: "reason", "aria-label": "Reason", placeholder: "Reason (optional)", maxlength: 1000 }),
        h("button", { type: "button", onclick: (event) => decide(event, false) }, "Refuse"),
        request.requester !== app.me.name &&
          h("button", { type: "button", class: "main", onclick: (event) => decide(event, true) }, "Approve"),
      ),
  );
}
