// What this window has written in a conversation, and the conversation does not show yet: a draft, and messages that
// are being sent, are queued, or have failed. All of it outlives a reload.

import { NO_RESPONSE, post } from "./api.js";
import { app, newId } from "./app.js";
import { h, icon } from "./dom.js";

// The keys of the messages whose requests are under way.
const sending = new Set();
let lastRequest = Promise.resolve();

/** A conversation's unsent text. */
export function draftOf(session) {
  return sessionStorage.getItem(`draft ${session}`) ?? "";
}

/** Keep that text. */
export function keepDraft(session, text) {
  sessionStorage.setItem(`draft ${session}`, text);
}

function change(session, changed) {
  const messages = changed(JSON.parse(sessionStorage.getItem(`outbox ${session}`)) ?? []);
  sessionStorage.setItem(`outbox ${session}`, JSON.stringify(messages));
  return messages;
}

/** The messages that come after a conversation's `newest` turn. */
export function outboxOf(session, newest) {
  return change(session, (messages) => messages.filter(({ turn }) => !turn || turn > newest));
}

function hasFailed({ key, turn }) {
  return !turn && !sending.has(key);
}

/** Send a message. One that has failed may have arrived, so the same text keeps its key, and takes effect once. */
export async function send(session, text) {
  const key = outboxOf(session, 0).find((one) => hasFailed(one) && one.text === text)?.key ?? newId("turn");
  change(session, (messages) => [...messages.filter((one) => one.key !== key), { key, text }]);
  sending.add(key);
  app.refresh();
  // One request at a time, so that the messages keep their order.
  lastRequest = lastRequest.then(() => post("say", { session, text }, key)).catch((error) => ({ problem: error.message }));
  const { turn, problem } = await lastRequest;
  sending.delete(key);
  change(session, (messages) => messages.map((one) => (one.key === key ? { ...one, turn, problem } : one)));
  app.refresh();
}

/** A message of the outbox, with what has become of it. */
export function outgoing(session, message, isQueued) {
  const { key, text, turn, problem } = message;
  const dismiss = () => {
    change(session, (messages) => messages.filter((one) => one.key !== key));
    app.refresh();
  };
  return h(
    "section",
    { class: "turn-view outgoing", "data-key": key },
    h("p", { class: "said" }, text),
    hasFailed(message)
      ? h(
          "div",
          { class: "controls", "data-key": "failed" },
          h("p", { class: "warning", role: "alert" }, icon("alert"), problem ?? NO_RESPONSE),
          h("button", { type: "button", onclick: dismiss }, "Dismiss"),
          h("button", { type: "button", class: "main", onclick: () => send(session, text) }, "Try again"),
        )
      : h("p", { class: "soft" }, !turn ? "Sending …" : isQueued ? "Queued" : "Sent"),
  );
}
