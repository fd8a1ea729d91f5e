// A saga's steps, each with its undo: down the left line they are done, up the right line they are undone.

import { may } from "./app.js";
import { h, icon } from "./dom.js";
import { approvalForm, isChoice, titleOfCall } from "./approvals.js";
import { between, capitalized, count, duration, fields, moment, ordinal, stateOf, title } from "./words.js";

const PROBED = {
  landed: "a probe found its effect",
  not_landed: "a probe found no effect",
  unknown: "a probe could not tell if it had an effect",
};

// Why an effect is not known to be gone.
const REMAINS = {
  retrying: ["pending", "Trying again"],
  pending: ["pending", "Waits for the provider"],
  waiting: ["pending", "Waits for a later undo"],
  second_check: ["pending", "Will be checked again"],
  watching: ["pending", "Watching for a late request"],
  in_doubt: ["failed", "In doubt"],
  unclear: ["failed", "Undo unclear"],
  conflict: ["failed", "Conflict"],
};

const UNDONE = new Set(["done", "noop", "unclear", "failed"]);

/** The track of a saga. It does not repeat why the saga has failed, if the `answer` below it tells that. */
export function track(saga, answer = "") {
  if (!saga.steps.length) return null;
  const undos = saga.steps.filter((step) => UNDONE.has(step.undo.state) || step.undo.started);
  const reached = Math.min(...undos.map((step) => step.no));
  const back = undos.length > 0 || ["compensating", "compensated"].includes(stateOf(saga));
  const pivot = saga.steps.find((step) => step.effect === "irreversible" && ["done", "unknown"].includes(step.outcome));
  const isTold = (message) => message && answer.includes(message.replace(/\.$/, ""));
  // A turn that has failed is answered with a notice, or by an agent that has read the refusal. Staff may need more.
  const isAnswered = answer && !["open", "committed"].includes(saga.ending) && saga.cause?.kind !== "revoked";
  const hasToldCause = isAnswered && (!may("inspect") || isTold(saga.cause?.message.replace(/^\S+: /, "")));
  return h(
    "ol",
    { class: ["track", back && "back"], "aria-label": "Steps and their undos" },
    h("li", { class: "heads", "aria-hidden": "true" }, h("span", null, "Do"), h("span", null, "Undo")),
    saga.steps.map((step) => [
      step === pivot && h("li", { class: "pivot", "data-key": "pivot" }, h("span", null, "Point of no return")),
      row(isTold(step.message) ? { ...step, message: "" } : step, back, reached, saga),
    ]),
    back || saga.cause?.kept
      ? h("li", { class: "turn", "data-key": "turn" }, h("p", null, cause(saga, hasToldCause)))
      : saga.state === "committed" &&
          h("li", { class: "end", "data-key": "end" }, h("p", null, icon("check"), "Committed")),
  );
}

function cause(saga, isTold) {
  if (!saga.cause) return "Rolled back";
  const ending = saga.cause.kind === "revoked" ? "Revoked" : saga.state === "compensated" ? "Rolled back" : "Stopped";
  const word = saga.cause.kept ? "Not completed, finished calls kept" : ending;
  return isTold ? h("strong", null, word) : [h("strong", null, `${word}: `), saga.cause.message];
}

function row(step, back, reached, saga) {
  const place = !back ? "" : step.no > reached ? "passed" : step.no === reached ? "reached" : "ahead";
  return h(
    "li",
    { class: ["step", place, doing(step)[1]], "data-key": `step-${step.no}` },
    h(
      "details",
      null,
      h(
        "summary",
        null,
        doCell(step),
        h("span", { class: "nodes", "aria-hidden": "true" }, nodes(step)),
        undoCell(step, saga),
      ),
      more(step),
    ),
    step.approval && approvalForm(step.approval, step.subjects),
    step.pending && saga.state === "open" && awaited(step.pending),
  );
}

function awaited({ message, reference, deadline, url }) {
  return h(
    "p",
    { class: "awaited" },
    `Waits for ${message || reference}, until ${moment(deadline)}. You don't need to order again. `,
    URL.canParse(url) && h("a", { href: url, target: "_blank", rel: "noreferrer" }, `Continue at ${new URL(url).host}`),
  );
}

function nodes(step) {
  const [, tone] = doing(step);
  const undone = UNDONE.has(step.undo.state);
  return [
    h("i", { class: ["node", tone] }, tone === "failed" ? icon("cross") : String(step.no)),
    (undone || step.undo.started) &&
      h(
        "i",
        { class: ["node", "undo", step.undo.state === "failed" ? "failed" : undone ? "finished" : "busy"] },
        step.undo.state === "failed" ? icon("cross") : String(step.undo.no ?? ""),
      ),
  ];
}

/** A step's outcome in words, and its tone. */
function doing(step) {
  if (step.approval) return [isChoice(step.approval) ? "Waits for the customer" : "Waits for approval", "waiting"];
  if (step.pending) return ["Pending", "waiting"];
  if (step.queued) return ["Queued until the commit", "waiting"];
  if (step.lock_wait) return [`Waits for ${step.lock_wait.lock}, held by ${step.lock_wait.holder}`, "waiting"];
  if (step.outcome === "done") return ["Done", "finished"];
  if (step.outcome === "refused") return ["Refused", "failed"];
  if (step.outcome === "unknown") return ["Outcome unknown", "failed"];
  return ["Running", "busy"];
}

function doCell(step) {
  const [word, tone] = doing(step);
  // Staff know the tools. A customer knows what they have asked for.
  const name = !may("inspect") && step.name;
  const notes = [
    tone === "finished" ? null : word,
    step.attempts > 1 && `${ordinal(step.attempts)} attempt`,
    tone === "failed" && step.message,
    PROBED[step.probe],
  ].filter(Boolean);
  return h(
    "span",
    { class: "do" },
    h("span", { class: "name" }, name ? capitalized(name) : titleOfCall(step.tool), tone === "finished" && h("span", { class: "unseen" }, ", done")),
    step.money && h("span", { class: "money" }, step.money),
    !name && step.about && h("small", { class: "about" }, step.about),
    step.returned && h("small", { class: "about" }, `Returned ${step.returned}`),
    notes.length > 0 && h("small", null, notes.join(" · ")),
  );
}

function undoCell(step, saga) {
  const { state, no, how, verified, vouched_by: operator } = step.undo;
  const residual = !saga.running && saga.residuals.find((left) => left.step_no === step.no);
  const [tone, word] = REMAINS[residual?.status] ?? [];
  if (residual && saga.state === "partly_compensated" && step.effect !== "irreversible" && state !== "unclear")
    return h("span", { class: "undo failed" }, h("span", { class: "name" }, "Left as it is"), h("small", null, residual.message));
  if (word) {
    const why = residual.status === "waiting" ? how : residual.message;
    return h("span", { class: ["undo", tone] }, h("span", { class: "name" }, word), h("small", null, why));
  }
  const evidence = may("inspect") && (verified ? ", verified" : ", not verified");
  const words = {
    done: [operator ? `Undone by hand, says ${operator}` : "Undone", evidence, no && h("span", { class: "unseen" }, `, ${ordinal(no)}`)],
    noop: ["Nothing to undo", evidence],
    unclear: "Undo unclear",
    failed: "Undo failed",
    pending: step.undo.started ? "Undoing" : "Will be undone",
  };
  const note = h("small", null, how);
  if (words[state]) return h("span", { class: ["undo", state] }, h("span", { class: "name" }, words[state]), note);
  if (step.effect === "read") return h("span", { class: "undo none" }, h("small", null, "Only reads"));
  if (step.outcome === "refused") return h("span", { class: "undo none" }, h("small", null, "Had no effect"));
  if (step.effect === "irreversible")
    return h("span", { class: "undo none" }, h("small", null, icon("lock"), " Can't be undone"));
  return h("span", { class: "undo none" }, h("small", null, saga.running || saga.state === "committed" ? how : ""));
}

function more(step) {
  const times = [
    step.started && step.ended && `done in ${between(step.started, step.ended)}`,
    step.undo.started && step.undo.ended && `undone in ${between(step.undo.started, step.undo.ended)}`,
    step.attempts > 1 && count(step.attempts, "attempt"),
  ].filter(Boolean);
  return h(
    "div",
    { class: "more" },
    h(
      "p",
      null,
      `${step.agent ?? "The saga"} called `,
      h("code", null, step.tool),
      step.rule && `, allowed by ${step.rule}`,
      times.length > 0 && ` · ${times.join(" · ")}`,
    ),
    step.message && h("p", { class: "problem" }, step.message),
    h("h4", null, "Arguments"),
    fields(step.args),
    step.result && [h("h4", null, "Result"), fields(step.result)],
    step.undo.how && [h("h4", null, "Undo"), h("p", null, step.undo.how)],
  );
}

/** What a saga did, in a few words: its steps, its time, its model's tokens. */
export function summary(saga) {
  const usage = saga.usage;
  const parts = [
    saga.steps.length > 0 && count(saga.steps.length, "step"),
    saga.started && saga.ended && duration(new Date(saga.ended) - new Date(saga.started)),
    usage?.input_tokens > 0 && `${(usage.input_tokens + usage.output_tokens).toLocaleString("en")} tokens`,
    usage?.cost && `${Number(usage.cost.amount).toFixed(4)} ${usage.cost.currency.toUpperCase()}`,
  ];
  return parts.filter(Boolean).join(" · ");
}

/** One sentence for people who can't see the track. */
export function spoken(saga) {
  const undone = saga.steps.filter((step) => UNDONE.has(step.undo.state)).length;
  if (saga.state === "compensating") return `Rolling back: ${count(undone, "step")} undone`;
  if (saga.state?.endsWith("compensated"))
    return `Rolled back: ${count(undone, "step")} undone, ${saga.residuals.length} left`;
  if (saga.state === "needs_attention") return "Needs attention: not everything could be undone";
  const last = saga.steps.at(-1);
  return last && saga.running ? `Step ${last.no}, ${title(last.tool)}: ${doing(last)[0]}` : "";
}
