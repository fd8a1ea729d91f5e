// Shows the page that the address names, and updates it whenever its data changes.

import { data, follow, get, post } from "./api.js";
import { app, go, may, notice } from "./app.js";
import { approvals, empty } from "./approvals.js";
import { chat } from "./chat.js";
import { conversations } from "./conversations.js";
import { h, render } from "./dom.js";
import { followLink, loginView, returnToPage } from "./login.js";
import { orders } from "./orders.js";
import { residuals, undecided } from "./residuals.js";
import { retry } from "./retry.js";
import { revocation, revocations } from "./revocations.js";
import { saga } from "./sagas.js";
import { batch, batches } from "./batches.js";

const PAGES = [
  [/^\/(?:chat)?$/, chat],
  [/^\/chat\/(.+)$/, chat],
  [/^\/conversations$/, conversations],
  [/^\/sagas$/, orders],
  [/^\/sagas\/(.+)$/, saga],
  [/^\/approvals$/, approvals],
  [/^\/residuals$/, residuals],
  [/^\/retry$/, retry],
  [/^\/revocations$/, revocations],
  [/^\/revocations\/(.+)$/, revocation],
  [/^\/batches$/, batches],
  [/^\/batches\/(.+)$/, batch],
];

// Each tab: its address, name and permission, the number on it, and a shorter name for phones.
const NAVIGATION = [
  ["/chat", "Chat", "chat"],
  ["/sagas", "Orders", "view"],
  ["/approvals", "Approvals", "inspect", () => data.get("approvals")?.approvals?.length],
  ["/residuals", "Needs attention", "inspect", undecided, "Attention"],
  ["/batches", "Batches", "inspect"],
];

// Why the server does not show the page at an address.
let refused = null;
let scheduled = false;
let shown = "";

/** Draw the page soon, once for all changes until then. */
function refresh() {
  if (scheduled || !app.me) return;
  scheduled = true;
  requestAnimationFrame(() => {
    scheduled = false;
    draw();
  });
}

function draw() {
  const path = decodeURIComponent(location.pathname);
  const [pattern, page] = PAGES.find(([one]) => one.test(path)) ?? PAGES[0];
  const argument = path.match(pattern)?.[1];
  if (page === chat && !argument && !may("chat")) {
    history.replaceState(null, "", may("approve") ? "/approvals" : "/sagas");
    return draw();
  }
  const topics = page.topics(argument);
  follow([...new Set([...topics, ...(may("inspect") ? ["approvals", "residuals"] : [])])], refresh, lost);
  document.title = `${page.title(argument)} · Countermand`;
  const main = document.getElementById("page");
  main.className = page === chat ? (app.me.simulator ? "chat with-simulator" : "chat") : "";
  const focused = document.activeElement;
  const isByKeyboard = focused.matches(":focus-visible");
  const following = atEnd();
  render(document.getElementById("header"), [navigation(path)]);
  const problem = topics.map((topic) => data.get(topic).problem).find(Boolean);
  render(main, [
    problem && h("p", { class: "warning", "data-key": "problem" }, `Out of date: ${problem}`),
    refused?.address === location.href
      ? [h("h1", { class: "unseen" }, "Not available"), empty("Nothing to show here", refused.message, "lock")]
      : page.view(argument),
  ]);
  if (page === chat && argument && following && shown === path) scrollTo(0, document.body.scrollHeight);
  // What had the focus may be gone, like a button that was pressed. A tap must not open a phone's keyboard.
  if (!focused.isConnected || (shown && shown !== path))
    ((isByKeyboard && main.querySelector(".composer textarea")) || main).focus({ preventScroll: true });
  shown = path;
}

function atEnd() {
  return innerHeight + scrollY >= document.body.scrollHeight - 80;
}

function navigation(path) {
  return h(
    "nav",
    { "aria-label": "Pages" },
    h(
      "a",
      { href: "/", class: "brand" },
      h("img", { src: "/static/mark.svg", alt: "", width: "1.5rem" }),
      "Countermand",
    ),
    h(
      "ul",
      null,
      NAVIGATION.filter(([, , permission]) => may(permission)).map(([address, name, , waiting, short]) => {
        const current = path.startsWith(address) || (["/", "/conversations"].includes(path) && address === "/chat");
        const number = waiting?.();
        return h(
          "li",
          null,
          h(
            "a",
            { href: address, "aria-current": current && "page" },
            short ? [h("span", { class: "wide" }, name), h("span", { class: "narrow" }, short)] : name,
            number > 0 && h("b", null, number, h("span", { class: "unseen" }, " waiting")),
          ),
        );
      }),
    ),
    h(
      "span",
      { class: "user" },
      h(
        "span",
        null,
        app.me.display_name || app.me.name,
        h("small", null, app.me.role, app.me.tenant !== "default" && ` at ${app.me.tenant}`),
      ),
      h("button", { type: "button", onclick: logout }, "Sign out"),
    ),
  );
}

function lost(reason) {
  if (reason?.status === 401) return location.reload();
  refused = reason?.status < 500 ? { address: location.href, message: reason.message } : null;
  if (reason && !refused) notice("The connection is interrupted. Orders continue, and this page catches up.");
  else if (document.getElementById("notice").textContent.startsWith("The connection")) notice("");
  refresh();
}

async function logout() {
  await post("logout", {});
  // It has the user's drafts.
  sessionStorage.clear();
  location.assign("/");
}

async function start() {
  await followLink();
  try {
    app.me = await get("me");
  } catch (error) {
    if (error.status !== 401) notice(error.message);
    return render(document.getElementById("page"), [loginView(await get("login"))]);
  }
  returnToPage();
  refresh();
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a");
  const plain = !event.ctrlKey && !event.metaKey && !event.shiftKey && event.button === 0;
  if (link && plain && link.origin === location.origin && link.pathname !== "/static" && !link.hash && !link.hasAttribute("download")) {
    event.preventDefault();
    go(link.href);
  }
});
addEventListener("popstate", () => {
  notice("");
  refresh();
});
addEventListener("hashchange", start);
app.refresh = refresh;
await start();
