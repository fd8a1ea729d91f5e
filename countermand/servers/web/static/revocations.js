// Revoking committed orders: the preview, its confirmation, the job's progress and its report.

import { data, get } from "./api.js";
import { act, app, go, listed, may, showMore } from "./app.js";
import { empty } from "./approvals.js";
import { h, icon } from "./dom.js";
import { amounts, cause, query } from "./overview.js";
import { STATES, capitalized, count, moment, sagaLink, title } from "./words.js";

const PROSPECTS = {
  undo: ["Will be undone", "undo", "back"],
  unchecked: ["Will be undone, unchecked", "undo", "back"],
  conflict: ["Conflict", "bad", "alert"],
  irreversible: ["Can't be undone", "calm", "lock"],
  unavailable: ["Can't be undone now", "bad", "alert"],
  gone: ["Undone already", "calm", "check"],
  not_found: ["Changed or undone since", "bad", "alert"],
  undone: ["Undone", "undo", "back"],
  not_undone: ["Not undone", "bad", "alert"],
  partly_compensated: ["Undone, with remains", "calm", "back"],
};

const HEADINGS = {
  previewing: "Looking at the orders",
  previewed: "Preview",
  revoking: "Revoking",
  stopped: "Stopped",
  done: "Report",
  unconfirmed: "Nothing was changed",
};

const PROGRESS = { unfinished: ["Not finished", "do"], finished: ["Finished", "calm"], failed: ["Ended early", "bad"] };

const POLL_MILLISECONDS = 700;

// The shown job, as the server has last described it.
let shown = { job: "" };

/** A button that previews the revocation of a selection. */
export function revokeButton(text, selection, kind = "") {
  const start = async ({ currentTarget: button }) => {
    button.disabled = true;
    const started = await act("revocations", selection);
    button.disabled = false;
    if (started) go(`/revocations/${started.job}`);
  };
  return h("button", { type: "button", class: kind, "data-key": "undo", onclick: start }, icon("back"), text);
}

/** Whether the user may revoke a saga, and it has something to undo. */
export function isRevocable({ state, steps }) {
  const hasUndo = steps.some((step) => step.effect === "compensable" && step.outcome !== "refused");
  return app.me.undoes && ["committed", "kept"].includes(state) && hasUndo;
}

/** Read a job for as long as it may change. */
async function watch(job) {
  const own = { ...(shown.job === job ? shown : {}), job };
  shown = own;
  while (shown === own && location.pathname.endsWith(job)) {
    const began = Date.now();
    Object.assign(own, await get(`revocations/${job}`).then((found) => ({ found }), (problem) => ({ problem })));
    app.refresh();
    if (own.problem || !own.found.may_change) return;
    // A finished job only waits for decisions. A large one takes long to read.
    const pause = Math.max(own.found.phase === "done" ? 5 * POLL_MILLISECONDS : POLL_MILLISECONDS, 2 * (Date.now() - began));
    await new Promise((wake) => setTimeout(wake, pause));
  }
  if (shown === own) shown = { job: "" };
}

export const revocations = {
  title: () => "Revocations",
  topics: () => [`revocations:${listed()}`],
  view() {
    const { revocations: found, has_more: hasMore } = data.get(`revocations:${listed()}`);
    return [
      h("p", { class: "crumbs" }, h("a", { href: "/sagas" }, "Orders")),
      h("h1", null, "Revocations"),
      h("p", { class: "lead" }, "Each has its report for as long as Temporal keeps its history."),
      found?.length === 0 && empty("Nothing was revoked", "Orders are revoked from their own page, a batch's, or a filtered list."),
      h("div", { class: "cards", "data-key": "cards" }, found?.map(listedJob)),
      hasMore && showMore("Older revocations"),
    ];
  },
};

function listedJob({ id, selection, requester, confirmed, sagas, progress: state }) {
  const [text, tone] = PROGRESS[state];
  const link = h("a", { href: `/revocations/${id}` }, `${count(sagas, "order")} with ${inShort(selection)}`);
  return h(
    "article",
    { class: "card prospects", "data-key": id },
    h("header", null, h("h3", null, link), h("span", { class: ["badge", tone] }, text)),
    h("p", { class: "soft" }, `Confirmed ${moment(confirmed)} · asked for by ${requester.replace(":", " ")}`),
  );
}

function inShort(selection) {
  return selection.replace(/-[0-9a-f]{24}\b/, "").replace(`, tenant ${app.me.tenant}`, "");
}

export const revocation = {
  title: () => "Revoke",
  // The live connection tells when the session has ended.
  topics: () => ["sagas:limit=1"],
  view(job) {
    if (shown.job !== job) watch(job);
    const { found, problem } = shown;
    if (problem) return [h("h1", null, "Revoke"), empty("Nothing to show here", problem.message, "lock")];
    if (!found) return [h("h1", null, HEADINGS.previewing)];
    const cards = found.problems.length + found.others.length;
    const all = total(found.preview);
    return [
      h("p", { class: "crumbs" }, h("a", { href: "/sagas" }, "Orders"), may("operate") && [" · ", h("a", { href: "/revocations" }, "Revocations")]),
      h("h1", null, HEADINGS[found.phase]),
      may("inspect") && h("p", { class: "lead" }, `Orders with ${inShort(found.chosen)}.`),
      found.confirmation && progress(found.done, all),
      h("div", { role: "status", "data-key": "totals" }, figures(found)),
      waits(found),
      controls(job, found),
      sections(found),
      cards > 0 &&
        h(
          "p",
          { class: "soft download" },
          cards < all && `This shows ${cards} of ${count(all, "order")}. `,
          h("a", { href: `/api/revocations/${job}/csv`, download: true }, "Download all steps as CSV"),
        ),
    ];
  },
};

function total({ sagas }) {
  return Object.values(sagas).reduce((sum, number) => sum + number, 0);
}

function progress(done, all) {
  const busy = done.sagas.compensating ?? 0;
  const ended = total(done) - busy;
  const text = `${ended.toLocaleString("en")} of ${count(all, "order")} handled`;
  const part = (kind, number) => number > 0 && h("i", { class: kind, width: `${(100 * number) / all}%`, "data-key": kind });
  return [
    h("div", { class: "bar", role: "img", "aria-label": text, "data-key": "bar" }, part("undo", ended), part("busy", busy)),
    h("p", { class: "legend", "data-key": "legend" }, text, busy > 0 && `, ${busy.toLocaleString("en")} under way`),
  ];
}

/** The providers that don't answer, and the undos that are failing. */
function waits({ phase, selection, unreachable = {}, failures = [] }) {
  const silent = Object.entries(unreachable).map(([tool, sagas]) => ({ tool, sagas, message: "Its provider does not answer, so these orders have not begun" }));
  const { user, batch, thread } = selection;
  const row = (failure) =>
    h(
      "li",
      null,
      h("p", null, cause(failure)),
      h("span", null, count(failure.sagas, "order")),
      failure.id && may("operate") && h("a", { class: "retry", href: `/retry?${query({ user, batch, thread, failure: failure.id })}` }, "Undo all again …"),
    );
  const rows = [...silent, ...failures].map(row);
  const heading = phase === "revoking" ? "What it waits for" : "Undos that are failing";
  return rows.length > 0 && h("div", { class: "causes", "data-key": "waits" }, h("section", { class: "card" }, h("h2", null, heading), h("ol", null, rows)));
}

function label(outcome) {
  return PROSPECTS[outcome] ?? STATES[outcome];
}

function figures({ confirmation, preview, done, sums, uncounted }) {
  const numbers = Object.entries((confirmation ? done : preview).sagas);
  const rows = numbers.map(([outcome, number]) => [label(outcome)[0], number.toLocaleString("en")]);
  rows.push(...Object.entries(sums));
  if (uncounted) rows.push(["Money not counted yet", count(uncounted, "order")]);
  return h(
    "dl",
    { class: "figures" },
    rows.map(([name, value]) => h("div", null, h("dt", null, name), h("dd", null, value))),
  );
}

function controls(job, { phase, preview, four_eyes: fourEyes }) {
  const send = async (event, action, more) => {
    event.preventDefault();
    await act(`revocations/${action}`, { job, ...more });
    watch(job);
  };
  const button = (action, text, kind) =>
    h("button", { type: "button", class: kind, onclick: (event) => send(event, action) }, text);
  if (phase === "revoking") return h("div", { class: "controls", "data-key": phase }, button("stop", "Stop"));
  if (phase === "stopped") return h("div", { class: "controls", "data-key": phase }, button("confirm", "Continue", "main"));
  if (phase !== "previewed" || !preview.sagas.undo) return null;
  const confirm = (event) => send(event, "confirm", { reason: event.target.elements.reason.value || undefined });
  return [
    fourEyes && h("p", { class: "warning" }, icon("lock"), "Another person has to confirm this: send them this page."),
    h(
      "form",
      { class: "decide", "data-key": phase, onsubmit: confirm },
      h("input", { name: "reason", "aria-label": "Reason", placeholder: "Reason, for the audit log", maxlength: 1000 }),
      button("stop", "Discard"),
      h("button", { class: "danger" }, `Revoke ${count(preview.sagas.undo, "order")}`),
    ),
  ];
}

/** An order has a `state` once its revocation has begun. A job that was stopped has not reached all of them. */
function sections({ confirmation, problems, others }) {
  const isAhead = (saga) => !confirmation || saga.outcome === "undo";
  return [
    section("Not fully undone", problems.filter((saga) => saga.state)),
    section("Left as they are", problems.filter((saga) => !saga.state)),
    section("Undone", others.filter((saga) => !isAhead(saga))),
    section(confirmation ? "Not undone yet" : "In the order of their undos", others.filter(isAhead)),
  ];
}

function section(heading, sagas) {
  return sagas.length > 0 && [h("h2", null, heading), h("div", { class: "cards" }, sagas.map(card))];
}

function badgeOf(outcome) {
  const [text, tone, sign] = label(outcome);
  return h("span", { class: ["badge", tone] }, icon(sign), text);
}

function card(saga) {
  const isLeft = ["conflict", "unavailable"].includes(saga.outcome);
  const hasEnded = saga.state?.endsWith("compensated");
  const steps = saga.steps.filter((step) => (hasEnded ? !step.is_undone : !isLeft || step.prospect === saga.outcome));
  const failureOf = ({ no }) => saga.failures?.find((failure) => failure.step_no === no);
  const sums = { returned: "returned", owed: "still owed", in_doubt: "in doubt" };
  const money = Object.entries(sums).flatMap(([kind, words]) => amounts(saga[kind]).map((amount) => `${amount} ${words}`));
  const facts = [may("inspect") && saga.user, ...money].filter(Boolean);
  return h(
    "article",
    { class: "card prospects", "data-key": saga.id },
    h("header", null, h("h3", null, h("a", { href: sagaLink(saga.id) }, saga.summary || saga.id)), badgeOf(saga.outcome)),
    facts.length > 0 && h("p", { class: "soft" }, facts.join(" · ")),
    steps.length > 0 && h("ul", { class: "effects" }, steps.map((step) => stepLine(step, saga.outcome, failureOf(step)))),
    !may("inspect") && saga.why_left_whole && h("p", null, saga.why_left_whole),
  );
}

function stepLine({ call, name, prospect, note, values, is_undone: isUndone }, outcome, failure) {
  const isForecast = isUndone === undefined;
  const shown = isForecast ? prospect : isUndone ? "undone" : "not_undone";
  const json = (value) => JSON.stringify(value ?? null);
  const change = ({ name, old, ours, current }) =>
    prospect === "conflict"
      ? `${name || "value"}: the order set ${json(ours)}, and it is ${json(current)} now`
      : `${name || "value"}: ${json(ours)} → ${json(old)}`;
  return h(
    "li",
    null,
    h("strong", null, name && !may("inspect") ? capitalized(name) : title(call.split("(")[0])),
    " ",
    shown !== outcome && badgeOf(shown),
    may("inspect") && [
      failure && h("small", { class: "problem" }, failure.message),
      isForecast && note && h("small", null, note),
      values.length ? values.map((value) => h("code", null, change(value))) : h("code", null, call),
    ],
  );
}
