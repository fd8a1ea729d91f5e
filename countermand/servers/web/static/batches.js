// Batches, each with one saga per line.

import { data } from "./api.js";
import { act, listed, may, showMore } from "./app.js";
import { empty } from "./approvals.js";
import { h } from "./dom.js";
import { failures, moneyFigures, overviewTopic, query } from "./overview.js";
import { planned } from "./plans.js";
import { revokeButton } from "./revocations.js";
import { upload } from "./upload.js";
import { STATES, badge, count, moment, sagaLink } from "./words.js";

const ORDER = ["committed", "kept", "no_effect", "undeclared", "compensating", "compensated", "revoked", "partly_compensated", "needs_attention"];

const UNFINISHED = { queued: "Queued", waiting: "Waiting" };

export const batches = {
  title: () => "Batches",
  topics: () => [`batches:${listed()}`],
  view() {
    const { batches: found, has_more: hasMore } = data.get(`batches:${listed()}`);
    return [
      h("h1", null, "Batches"),
      h("p", { class: "lead" }, "A swarm of agents runs each line as a saga of its own."),
      may("operate") && upload(),
      found?.length === 0 && empty("No batch has run yet", "Batches from this page and from countermand batch run appear here."),
      h("div", { class: "cards", "data-key": "cards" }, found?.map(card)),
      hasMore && showMore("Older batches"),
    ];
  },
};

function card({ status, user, application, started }) {
  const facts = [status.title !== status.id && status.id, user, application, started && moment(started), phase(status)];
  return h(
    "article",
    { class: "card", "data-key": status.id },
    h(
      "header",
      null,
      h("h2", null, h("a", { href: `/batches/${status.id}` }, status.title)),
      h("span", { class: "soft" }, facts.filter(Boolean).join(" · ")),
    ),
    progress(status),
  );
}

function phase(status) {
  if (status.cancelled) return "Cancelled";
  if (status.ended >= status.lines) return "Finished";
  return status.paused ? "Paused" : "Running";
}

function progress(status) {
  const text = `${status.ended.toLocaleString("en")} of ${count(status.lines, "line")} ended`;
  const queued = status.lines - status.ended - status.running;
  return [
    h(
      "div",
      { class: "bar", role: "img", "aria-label": text },
      ORDER.map(
        (state) =>
          status.states[state] > 0 &&
          h("i", {
            class: STATES[state][1],
            width: `${(100 * status.states[state]) / status.lines}%`,
            "data-key": state,
          }),
      ),
      status.running > 0 &&
        h("i", { class: "busy", width: `${(100 * status.running) / status.lines}%`, "data-key": "running" }),
    ),
    h(
      "p",
      { class: "legend" },
      h("span", null, text),
      ORDER.map(
        (state) =>
          status.states[state] > 0 &&
          h(
            "span",
            { class: STATES[state][1] },
            `${status.states[state].toLocaleString("en")} ${STATES[state][0].toLowerCase()}`,
          ),
      ),
      status.invalid > 0 && h("span", { class: "bad" }, `${status.invalid.toLocaleString("en")} invalid`),
      status.running > 0 && h("span", { class: "do" }, `${status.running} running`),
      queued > 0 && h("span", null, `${queued.toLocaleString("en")} queued`),
      status.running > 0 && status.rate > 0 && h("span", null, `${count(status.rate, "line")} per minute`),
    ),
  ];
}

function waitingLines(pending) {
  const item = ({ saga, message, deadline }) =>
    h("li", { "data-key": saga }, h("a", { href: `/sagas/${saga}` }, saga), `: ${message}, until ${moment(deadline)}`);
  return h("section", { class: "card" }, h("h2", null, "Lines that wait"), h("ul", null, pending.map(item)));
}

export const batch = {
  title: (id) => id,
  topics: (id) => [`batch:${id}`, overviewTopic({ batch: id })],
  view(id) {
    const table = data.get(`batch:${id}`) ?? {};
    const { status, plans = {} } = table;
    const { overview } = data.get(overviewTopic({ batch: id }));
    const link = (selection) => `/sagas?${query({ batch: id, ...selection })}`;
    const lines = linesOf(table);
    return [
      h("p", { class: "crumbs" }, h("a", { href: "/batches" }, "Batches")),
      h("div", { class: "head" }, h("h1", null, status?.title ?? id), status && h("span", { class: "badge calm" }, phase(status))),
      status && [progress(status), whyPaused(status), controls(id, status, plans), downloads(id)],
      overview && moneyFigures(overview, link),
      status?.pending.length > 0 && waitingLines(status.pending),
      overview && failures(overview, link, { batch: id }),
      lines.length > 0 && linesTable(lines),
      status?.lines > lines.length &&
        h("p", { class: "soft" }, `This shows ${lines.length} of ${count(status.lines, "line")}. The result has all of them.`),
    ];
  },
};

/** The first lines that have ended, with those that run or are next. A line that runs again has both rows. */
function linesOf({ status, unfinished = [], ...table }) {
  const byNumber = (one, other) => one.number - other.number;
  const ended = Object.entries(table).flatMap(([key, line]) => (key.startsWith("line/") ? [line] : []));
  const current = new Map(ended.sort(byNumber).slice(0, 500).map((line) => [line.key, line]));
  for (const line of unfinished) {
    // Without a worker, a line's row stays as it was when its saga began.
    if (current.get(line.key)?.saga !== line.saga) current.set(line.key, line);
  }
  const waits = new Set(status?.pending.map(({ saga }) => saga));
  return [...current.values()].map((line) => (waits.has(line.saga) ? { ...line, state: "waiting" } : line)).sort(byNumber);
}

function linesTable(lines) {
  const row = ({ key, number, id, text, state, saga }) =>
    h(
      "tr",
      { "data-key": key },
      h("td", { class: "line-id" }, id, h("small", null, `row ${number}`)),
      h("td", { class: "text" }, saga ? h("a", { href: sagaLink(saga) }, text) : text),
      h("td", null, state in UNFINISHED ? h("span", { class: "badge calm" }, UNFINISHED[state]) : badge(state)),
    );
  return h(
    "table",
    { class: "list lines", "data-key": "lines" },
    h("thead", null, h("tr", null, ["Line", "Order", "State"].map((head) => h("th", { scope: "col" }, head)))),
    h("tbody", null, lines.map(row)),
  );
}

function whyPaused({ paused, cancelled }) {
  if (cancelled) return h("p", null, `It was ${paused}. Resuming it runs the lines that have not begun.`);
  return paused && h("p", null, `Paused: ${paused}`);
}

function downloads(batch) {
  const link = (form) => h("a", { href: `/api/batches/${batch}/${form}`, download: true }, form.toUpperCase());
  return h("p", { class: "download" }, "Your file with the result of each row: ", link("xlsx"), " or ", link("csv"));
}

// What each button says, given how many lines its plan runs.
const RUNS = {
  resume: (lines) => (lines ? `Resume, and run ${count(lines, "line")}` : "Resume"),
  retry: (lines) => `Try ${count(lines, "failed line")} again`,
  retry_cancelled: (lines) => `Run ${count(lines, "cancelled line")} again`,
  retry_revoked: (lines) => `Run ${count(lines, "revoked line")} again`,
};

function controls(batch, status, plans) {
  if (!may("operate")) return null;
  const lasting = (status.states.committed ?? 0) + (status.states.kept ?? 0);
  const undo = lasting > 0 && !status.running && revokeButton("Revoke this batch …", { batch });
  const button = (action, text, kind, plan) =>
    h(
      "button",
      { type: "button", class: kind, "data-key": action, onclick: () => act("batches/control", { batch, action, plan }) },
      text,
    );
  const isUnfinished = status.ended < status.lines;
  const offered = Object.entries(plans).filter(([action, { run }]) =>
    action === "resume" ? isUnfinished && status.paused : run.count > 0 && !status.running,
  );
  const lists = offered.map(([action, { run }]) => planned(RUNS[action](run.count), run)).filter(Boolean);
  return [
    h(
      "div",
      { class: "controls" },
      status.states.needs_attention > 0 &&
        h("a", { href: `/sagas?batch=${batch}&state=needs_attention` }, "Show the lines that need attention"),
      isUnfinished && !status.paused && button("pause", "Pause"),
      offered.map(([action, { run, digest }]) => button(action, RUNS[action](run.count), action === "resume" && "main", digest)),
      isUnfinished && !status.cancelled && button("cancel", "Cancel and undo running lines", "danger"),
      undo,
    ),
    lists.length > 0 && h("details", { class: "plans", "data-key": "plans" }, h("summary", null, "Which lines would run"), lists),
  ];
}
