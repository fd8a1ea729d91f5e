// All orders: their figures, a search, and a page of the list.

import { data } from "./api.js";
import { app, go, may } from "./app.js";
import { empty } from "./approvals.js";
import { charts } from "./charts.js";
import { h, icon } from "./dom.js";
import { MONEY, amounts, cause, failures, moneyFigures, overviewTopic, query, tiles } from "./overview.js";
import { revokeButton } from "./revocations.js";
import { badge, moment, sagaLink, title } from "./words.js";

const PERIODS = { "12 hours": 12, "24 hours": 24, "7 days": 7 * 24, "30 days": 30 * 24 };
const MINUTE = 60_000;

/** The search in the page's address. */
function search() {
  return Object.fromEntries(new URLSearchParams(location.search));
}

/** The address of this search with changes, on its first page unless they name another. */
function address(changes) {
  return `/sagas?${query({ ...search(), after: "", after_id: "", ...changes })}`;
}

/** The beginning of a day in the user's time zone. */
function midnight(day, daysLater = 0) {
  const time = new Date(`${day}T00:00`);
  time.setDate(time.getDate() + daysLater);
  return time.toJSON();
}

/** The address of the orders that a figure counts. It leaves the search's text, which the figures don't have. */
function selection(chosen) {
  return address({ text: "", state: "", ending: "", money: "", failure: "", ...chosen });
}

/** The filters of this search that also apply to the figures, and choose orders for an undo. */
function filters() {
  const { user, thread, batch, tool, build, id, from, to, since } = search();
  return Object.fromEntries(query({ user, thread, batch, tool, build, id, since: midnight(from) ?? since, until: midnight(to, 1) }));
}

/** The rest of the search. */
function narrowing() {
  const { text, state, ending, money, failure } = search();
  return Object.fromEntries(query({ text, state, ending, money, failure }));
}

function isNarrowed() {
  return Object.keys(narrowing()).length > 0;
}

function hasOwnFilters() {
  return Boolean(search().from) || Object.keys(filters()).some((name) => name !== "since");
}

function topic() {
  const { after, after_id } = search();
  return `sagas:${query({ ...filters(), ...narrowing(), after, after_id })}`;
}

function undoControls(lines) {
  const lasts = lines.some(({ ending }) => ending === "committed" || ending === "kept");
  // A revocation has only the filters, so it would choose more orders than a narrower search lists.
  const isOffered = may("operate") && hasOwnFilters() && !isNarrowed() && lasts;
  return isOffered && h("div", { class: "controls" }, revokeButton("Revoke these orders …", filters()));
}

export const orders = {
  title: () => "Orders",
  topics: () => [topic(), overviewTopic(filters()), ...(may("inspect") ? ["health"] : [])],
  view() {
    const page = data.get(topic())?.sagas;
    const overview = data.get(overviewTopic(filters()))?.overview;
    const searching = Object.keys(search()).length > 0;
    return [
      h("h1", null, may("inspect") ? "Orders" : "Your orders"),
      data
        .get("health")
        ?.health?.map((problem) => h("p", { class: "warning" }, icon("alert"), `${problem}: run countermand doctor.`)),
      searchForm(searching),
      !search().text && [periods(), tiles(overview?.endings, search().ending ?? search().state, selection)],
      chosenFigure(overview),
      overview && !isNarrowed() && moneyFigures(overview, selection),
      overview && !isNarrowed() && may("inspect") && [failures(overview, selection, filters()), charts(overview)],
      page?.sagas.length === 0 &&
        (searching
          ? empty("No order matches", search().text ? "An order must have all these words, in full. Try fewer." : "Try a longer period, or fewer filters.", "search")
          : empty("No orders yet", "Every order that is placed in a chat or a batch appears here.")),
      page?.sagas.length > 0 && [undoControls(page.sagas), table(page.sagas)],
      h(
        "nav",
        { class: "paging", "aria-label": "More orders" },
        may("inspect") && h("a", { href: "/api/audit", download: true }, "Download the audit log"),
        may("operate") && h("a", { href: "/revocations" }, "Revocations"),
        search().after && h("a", { href: address({}) }, "Newest orders"),
        page?.next && h("a", { href: address(page.next) }, "Older orders"),
      ),
    ];
  },
};

// A period begins at a fixed moment, so that a figure's link lists as many orders as it has counted.
function periods() {
  const { since, period, from, to } = search();
  const now = Math.floor(Date.now() / MINUTE) * MINUTE;
  const choice = (text, chosen, isCurrent) =>
    h("a", { href: address({ from: "", to: "", since: "", period: "", ...chosen }), "aria-current": isCurrent && "true" }, text);
  return h(
    "nav",
    { class: "periods", "data-key": "periods", "aria-label": "Period" },
    Object.entries(PERIODS).map(([name, hours]) => {
      const isCurrent = name === period && !from;
      return choice(isCurrent ? `Since ${moment(since)}` : name, { period: name, since: new Date(now - hours * 60 * MINUTE).toJSON() }, isCurrent);
    }),
    choice("All time", {}, !since && !from && !to),
  );
}

/** Says which figure the list belongs to. */
function chosenFigure(overview) {
  const { money, failure } = search();
  const failed = overview?.failures.find(({ id }) => id === failure);
  const sum = money in MONEY ? `${MONEY[money][0]}: ${amounts(overview?.money[money]).join(", ") || "nothing"}` : "Amount not known";
  const text = failed ? [failed.of === "undo" ? "Failing undo: " : "Failed call: ", cause(failed)] : money && sum;
  return text && h("h2", { class: "chosen", "data-key": "chosen" }, text, " · ", h("a", { href: selection({}) }, "All figures"));
}

function searchForm(searching) {
  const field = (label, name, more) => h("label", null, label, h("input", { name, value: search()[name], ...more }));
  const find = (event) => {
    event.preventDefault();
    go(address(Object.fromEntries([...new FormData(event.target)].map(([name, value]) => [name, value.trim()]))));
  };
  return h(
    "form",
    { class: "search", role: "search", "data-key": `search${location.search}`, onsubmit: find },
    field("Order number, name, e-mail address or any word", "text", { type: "search", maxlength: 256 }),
    h("button", null, icon("search"), "Find"),
    searching && h("a", { href: "/sagas" }, "Show all"),
    h(
      "details",
      { open: hasOwnFilters(), "data-key": "filters" },
      h("summary", null, "Filters"),
      h(
        "div",
        null,
        may("inspect") && [field("User", "user"), field("Tool", "tool", { list: "tools" }), field("Batch", "batch")],
        field("From", "from", { type: "date" }),
        field("To", "to", { type: "date" }),
      ),
    ),
    h("datalist", { id: "tools" }, app.me.tools.map((tool) => h("option", { value: tool }))),
  );
}

function table(lines) {
  const head = (text, kind) => h("th", { scope: "col", class: kind }, text);
  const heads = [head("Order"), may("inspect") && head("User, application"), head("Amount", "amount"), head("State"), head("Started")];
  return h(
    "table",
    { class: "list orders", "data-key": "orders" },
    h("thead", null, h("tr", null, heads)),
    h("tbody", null, lines.map(row)),
  );
}

/** What has failed last, unless the cause says it. */
function lastFailure({ failure, cause: reason }) {
  if (!failure || (failure.of === "call" && reason)) return null;
  return h("small", { class: failure.of === "undo" && "owed" }, `${failure.of === "undo" ? "Undo of " : ""}${title(failure.tool)} failed: ${failure.message}`);
}

function atStake({ amounts: sums, has_unknown_amount: isUnknown }) {
  const lines = (kind, words) => amounts(sums[kind]).map((amount) => h("small", { class: ["owed", "in_doubt"].includes(kind) && "owed" }, `${amount} ${words}`));
  return [lines("owed", "still owed"), lines("in_doubt", "in doubt"), lines("held", "held"), lines("returned", "returned"), isUnknown && h("small", null, "amount not known")];
}

function row(line) {
  const name = line.summary || line.said || (line.state === "open" ? "No effect so far" : "No effect");
  return h(
    "tr",
    { "data-key": `${line.id} ${line.started}` },
    h(
      "td",
      { class: "request" },
      h("a", { href: sagaLink(line.id) }, name),
      line.summary && line.said && h("small", null, h("q", null, line.said)),
      line.cause && h("small", null, line.cause.kind === "revoked" && "Revoked: ", line.cause.message),
      lastFailure(line),
    ),
    may("inspect") && h("td", { class: "who", title: line.user }, line.user, h("small", { title: line.application }, line.application)),
    h("td", { class: ["amount", line.state] }, line.money.join(", "), atStake(line)),
    h("td", null, badge(line.ending)),
    h("td", { class: "soft" }, moment(line.started), h("small", { title: "Reference" }, line.reference)),
  );
}
