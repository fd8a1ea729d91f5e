// What all pages share: the user, navigation, and actions with their errors.

import { post } from "./api.js";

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

/** Show a problem above the page until the next action. */
export function notice(text) {
  const element = document.getElementById("notice");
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

/** A random id for a conversation or a message. */
export function newId(prefix) {
  const bytes = crypto.getRandomValues(new Uint8Array(8));
  return `${prefix}-${[...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}
