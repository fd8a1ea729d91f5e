// What all pages share: the user, navigation, and actions with their errors.

import { post } from "./api.js";
import { h } from "./dom.js";

export const app = { me: null, refresh: () => {} };

/** Whether the user has a permission. This only hides buttons: the server checks every request. */
export function may(permission) {
  return app.me.permissions.includes(permission);
}

/** Run an action. An error is shown on the page, and null is returned. */
export async function act(action, body, key) {
  notice("");
  try {
    return await post(action, body, key);
  } catch (error) {
    notice(error.message);
    return null;
  }
}

/** Show a problem at the top of the window until the next action, or with `isGood` a result. */
export function notice(text, isGood = false) {
  const element = document.getElementById("notice");
  element.className = isGood ? "good" : "";
  element.textContent = text;
  element.hidden = !text;
}

/** Open one of the page's own addresses. */
export function go(path) {
  history.pushState(null, "", path);
  notice("");
  app.refresh();
  scrollTo(0, 0);
}

/** How many items a list shows. Its address has that number once the user has asked for more. */
export function listed() {
  return Number.parseInt(new URLSearchParams(location.search).get("first")) || 30;
}

/** A button that doubles that number. */
export function showMore(text) {
  const more = () => {
    history.replaceState(null, "", `?first=${2 * listed()}`);
    app.refresh();
  };
  return h("p", { class: "paging", "data-key": "more" }, h("button", { type: "button", onclick: more }, text));
}

/** A random id for a conversation or a message. */
export function newId(prefix) {
  const bytes = crypto.getRandomValues(new Uint8Array(8));
  return `${prefix}-${[...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}
