// Shows the page that the address names, and updates it whenever its data changes.

import { data, follow, get, login, post } from "./api.js";
import { app, go, notice } from "./app.js";
import { approvals } from "./approvals.js";
import { chat } from "./chat.js";
import { h, render } from "./dom.js";
import { residuals } from "./residuals.js";
import { saga, sagas } from "./sagas.js";
import { swarm, swarms } from "./swarms.js";

const PAGES = [
  [/^\/(?:chat)?$/, chat],
  [/^\/chat\/(.+)$/, chat],
  [/^\/sagas$/, sagas],
  [/^\/sagas\/(.+)$/, saga],
  [/^\/approvals$/, approvals],
  [/^\/residuals$/, residuals],
  [/^\/swarms$/, swarms],
  [/^\/swarms\/(.+)$/, swarm],
];

const NAVIGATION = [
  ["/chat", "Chat"],
  ["/sagas", "Sagas"],
  ["/approvals", "Approvals", () => data.get("approvals")?.approvals?.length],
  ["/residuals", "Residuals", () => data.get("residuals")?.residuals?.length],
  ["/swarms", "Swarms"],
];

let scheduled = false;
let shown = "";

/** Draw the page soon, once for all changes until then. */
function refresh() {
  if (scheduled) return;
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
  if (!app.me.role) return drawLogin();
  const topics = page.topics(argument);
  follow([...new Set([...topics, "approvals", "residuals"])], refresh, lost);
  document.title = `${page.title(argument)} · Countermand`;
  const main = document.getElementById("page");
  main.className = page === chat ? "narrow" : "";
  const following = atEnd();
  render(document.getElementById("header"), [navigation(path)]);
  const problem = topics.map((topic) => data.get(topic).problem).find(Boolean);
  render(main, [
    problem && h("p", { class: "warning", "data-key": "problem" }, `Out of date: ${problem}`),
    page.view(argument),
  ]);
  if (page === chat && following && shown === path) scrollTo(0, document.body.scrollHeight);
  if (shown && shown !== path) main.focus({ preventScroll: true });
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
      NAVIGATION.map(([address, name, waiting]) => {
        const current = path.startsWith(address) || (path === "/" && address === "/chat");
        const number = waiting?.();
        return h(
          "li",
          null,
          h(
            "a",
            { href: address, "aria-current": current && "page" },
            name,
            number > 0 && h("b", null, number, h("span", { class: "unseen" }, " waiting")),
          ),
        );
      }),
    ),
    h(
      "span",
      { class: "user" },
      app.me.name,
      app.me.name && h("button", { type: "button", onclick: logout }, "Log out"),
    ),
  );
}

function lost(problem) {
  document.body.classList.toggle("lost", problem);
  if (problem) notice("The connection is interrupted. Sagas continue, and this page catches up.");
  else if (document.getElementById("notice").textContent.startsWith("The connection")) notice("");
}

function drawLogin() {
  const enter = async (event) => {
    event.preventDefault();
    try {
      await login(event.target.elements.token.value);
      await start();
    } catch (error) {
      notice(error.message);
    }
  };
  render(document.getElementById("page"), [
    h(
      "form",
      { class: "card login", onsubmit: enter },
      h("h1", null, "Log in"),
      h(
        "label",
        null,
        "Your token, which the server printed when it started or its operator gave you",
        h("input", { type: "password", name: "token", autocomplete: "current-password", required: true }),
      ),
      h("button", { class: "main" }, "Log in"),
    ),
  ]);
}

async function logout() {
  await post("logout", {});
  location.assign("/");
}

async function start() {
  app.me = await get("me").catch((error) => (notice(error.status === 401 ? "" : error.message), { role: "" }));
  refresh();
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a");
  const plain = !event.ctrlKey && !event.metaKey && !event.shiftKey && event.button === 0;
  if (link && plain && link.origin === location.origin && link.pathname !== "/static" && !link.hash) {
    event.preventDefault();
    go(link.href);
  }
});
addEventListener("popstate", refresh);
app.refresh = refresh;
await start();
