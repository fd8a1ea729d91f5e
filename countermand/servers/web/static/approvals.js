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
      h("h2", null, titleOfCall(request.tool), request.by && ` for ${request.by}`),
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

/** A tool's name for people. A graph's own interrupt appears as a call too. */
export function titleOfCall(tool) {
  return tool === "interrupt" ? "Question" : title(tool);
}

/** Whether a request stands for a graph's own interrupt, and not for a tool call. */
function isQuestion({ tool, rule }) {
  return tool === "interrupt" && rule === "interrupt";
}

function question(asked) {
  const hasFields = asked !== null && typeof asked === "object";
  return hasFields ? [h("p", null, "The agent asks:"), fields(asked)] : h("p", null, `The agent asks: ${asked}`);
}

/** Operators see the names of the agent and the tool. */
function introduction({ agent, tool, cost }) {
  const price = cost && [" for ", h("strong", null, money(cost))];
  if (!may("inspect")) return h("p", null, h("strong", null, title(tool)), price, " needs an approval.");
  const caller = agent ? ["The agent ", h("strong", null, agent)] : "The saga";
  return h("p", null, caller, " wants to call ", h("code", null, tool), price, ".");
}

async function decide({ id, digest }, event, granted) {
  const form = event.target.closest("form");
  const buttons = [...form.querySelectorAll("button")];
  for (const button of buttons) button.disabled = true;
  const reason = form.elements.reason?.value ?? "";
  await act(may("approve") ? "approvals" : "answers", { id, digest, granted, reason });
  for (const button of buttons) button.disabled = false;
}

/** Whether a request asks its customer, after a refusal, whether to keep the rest. */
export function isChoice({ rule }) {
  return rule === "keep_the_rest";
}

function choiceForm(request) {
  return h(
    "form",
    { class: "approval", "data-key": `approve-${request.id}`, onsubmit: (event) => event.preventDefault() },
    h("p", null, request.args.question),
    h("p", { class: "soft" }, `Without an answer by ${moment(request.expires)}, the rest is undone.`),
    (may("approve") || may("chat")) &&
      h(
        "div",
        { class: "decide" },
        h("button", { type: "button", onclick: (event) => decide(request, event, false) }, "No, undo it"),
        h("button", { type: "button", class: "main", onclick: (event) => decide(request, event, true) }, "Yes, keep it"),
      ),
  );
}

/** A call, what it is about, and the buttons to decide. */
export function approvalForm(request, subjects) {
  if (isChoice(request)) return choiceForm(request);
  const mayDecide = may("approve") || (app.me.answers && request.rule === "interrupt" && !request.requester);
  const label = isQuestion(request) ? "Answer" : "Reason";
  const placeholder = isQuestion(request) ? "Your answer" : "Reason (optional)";
  return h(
    "form",
    { class: "approval", "data-key": `approve-${request.id}`, onsubmit: (event) => event.preventDefault() },
    isQuestion(request) ? question(request.args.question) : [introduction(request), purchase(request, subjects)],
    request.current && [h("h3", null, "Current values"), fields(request.current)],
    request.origins.map((origin) => h("p", null, h("strong", null, "Check: "), `${origin}.`)),
    h(
      "p",
      { class: "soft" },
      !isQuestion(request) && [`Undo: ${request.undo}`, h("br")],
      may("inspect") && `Rule: ${request.rule}. `,
      `This waits for an answer until ${moment(request.expires)}.`,
    ),
    !mayDecide && h("p", null, "A member of our staff has to approve this."),
    request.requester && h("p", null, `Requested by ${request.requester}: another person must approve it.`),
    mayDecide &&
      h(
        "div",
        { class: "decide" },
        h("input", { name: "reason", "aria-label": label, placeholder, maxlength: 1000 }),
        h("button", { type: "button", onclick: (event) => decide(request, event, false) }, "Refuse"),
        request.requester !== app.me.name &&
          h("button", { type: "button", class: "main", onclick: (event) => decide(request, event, true) }, "Approve"),
      ),
  );
}
