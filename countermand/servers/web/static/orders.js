// All orders: their number by state, a search, and a page of the list.

import { data } from "./api.js";
import { app, go, may } from "./app.js";
import { empty } from "./approvals.js";
import { charts } from "./charts.js";
import { h, icon } from "./dom.js";
import { revokeButton } from "./revocations.js";
import { STATES, badge, moment, sagaLink } from "./words.js";

const TILES = ["open", "committed", "kept", "compensating", "compensated", "partly_compensated", "needs_attention"];

/** The search in the page's address. */
function search() {
  return Object.fromEntries(new URLSearchParams(location.search));
}

function query(parameters) {
  return new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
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

/** The filters of this search that also choose orders for an undo. */
function filters() {
  const { user, thread, batch, tool, build, id, from, to } = search();
  return Object.fromEntries(query({ user, thread, batch, tool, build, id, since: midnight(from), until: midnight(to, 1) }));
}

function topic() {
  const { text, state, after, after_id } = search();
  return `sagas:${query({ ...filters(), text, state, after, after_id })}`;
}

function undoControls(lines) {
  // A revocation has neither of these filters, so it would choose more orders than are listed.
  const isFiltered = Object.keys(filters()).length > 0 && !search().state && !search().text;
  const lasts = lines.some(({ state }) => state === "committed" || state === "kept");
  return may("operate") && isFiltered && lasts && h("div", { class: "controls" }, revokeButton("Revoke these orders …", filters()));
}

export const orders = {
  title: () => "Orders",
  topics: () => [topic(), "overview", ...(may("inspect") ? ["health"] : [])],
  view() {
    const page = data.get(topic())?.sagas;
    const overview = data.get("overview")?.overview;
    const searching = Object.keys(search()).length > 0;
    return [
      h("h1", null, may("inspect") ? "Orders" : "Your orders"),
      data
        .get("health")
        ?.health?.map((problem) => h("p", { class: "warning" }, icon("alert"), `${problem}: run countermand doctor.`)),
      searchForm(searching),
      !search().text && tiles(overview?.states),
      may("inspect") && !searching && overview && charts(overview),
      page?.sagas.length === 0 &&
        (searching
          ? empty("No order matches", "An order must have all these words, in full. Try fewer.", "search")
          : empty("No orders yet", "Every order that is placed in a chat or a batch appears here.")),
      page?.sagas.length > 0 && [undoControls(page.sagas), table(page.sagas)],
      h(
        "nav",
        { class: "paging", "aria-label": "More orders" },
        may("inspect") && h("a", { href: "/api/audit", download: true }, "Download the audit log"),
        search().after && h("a", { href: address({}) }, "Newest orders"),
        page?.next && h("a", { href: address(page.next) }, "Older orders"),
      ),
    ];
  },
};

// A tile leaves the search, so that its list has as many orders as it counts.
function tiles(counts) {
  return h(
    "nav",
    { class: "tiles", "data-key": "tiles", "aria-label": "Orders by state" },
    TILES.map((state) => {
      const current = state === search().state;
      return h(
        "a",
        {
          href: current ? "/sagas" : `/sagas?state=${state}`,
          class: ["tile", counts?.[state] > 0 && STATES[state][1]],
          "aria-current": current && "true",
        },
        h("strong", null, counts ? counts[state].toLocaleString("en") : "–"),
        h("span", null, STATES[state][0]),
      );
    }),
  );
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
      { open: Object.keys(filters()).length > 0, "data-key": "filters" },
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

function row(line) {
  return h(
    "tr",
    { "data-key": `${line.id} ${line.started}` },
    h(
      "td",
      null,
      h("a", { href: sagaLink(line.id) }, line.summary || "No effect so far"),
      line.cause && h("small", null, line.cause.kind === "revoked" && "Revoked: ", line.cause.message),
    ),
    may("inspect") && h("td", { class: "who", title: line.user }, line.user, h("small", { title: line.application }, line.application)),
    h("td", { class: ["amount", line.state] }, line.money.join(", ")),
    h("td", null, badge(line.state)),
    h("td", { class: "soft" }, moment(line.started)),
  );
}
