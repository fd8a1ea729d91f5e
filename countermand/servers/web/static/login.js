// Signing in: at the identity provider, or with a token.

import { login } from "./api.js";
import { notice } from "./app.js";
import { h } from "./dom.js";

/** Sign in with the token in the link that the server printed, and take it out of the address. */
export async function followLink() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  history.replaceState(null, "", location.pathname + location.search);
  // Elsewhere, a stranger's link could sign a customer in to the stranger's account.
  if (["127.0.0.1", "localhost"].includes(location.hostname))
    await login(token).catch((error) => notice(error.message));
}

/** The ways to sign in that the server offers. */
export function loginView(methods) {
  return h(
    "section",
    { class: "card login" },
    h("img", { src: "/static/mark.svg", alt: "", width: "2.5rem" }),
    h("h1", null, "Countermand"),
    h("p", { class: "soft" }, "Orders that are completed, or undone step by step."),
    methods.provider && h("button", { class: "main", onclick: toProvider }, "Sign in with your account"),
    methods.token &&
      (methods.provider ? h("details", null, h("summary", null, "Use a token"), tokenForm()) : tokenForm()),
  );
}

function toProvider() {
  sessionStorage.setItem("return", location.pathname + location.search);
  location.assign("/auth/login");
}

/** Open the address that the user asked for before signing in. */
export function returnToPage() {
  const path = sessionStorage.getItem("return");
  sessionStorage.removeItem("return");
  if (path) history.replaceState(null, "", path);
}

function tokenForm() {
  const enter = (event) => {
    event.preventDefault();
    login(event.target.elements.token.value.trim()).then(
      () => location.reload(),
      (error) => notice(error.message),
    );
  };
  return h(
    "form",
    { onsubmit: enter },
    h(
      "label",
      null,
      "Your token",
      h("input", { type: "password", name: "token", autocomplete: "current-password", required: true }),
      h("small", null, "If you started the server yourself, open the link that it printed."),
    ),
    h("button", { class: "main" }, "Sign in"),
  );
}
