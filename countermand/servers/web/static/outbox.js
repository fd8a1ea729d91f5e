// What this window has written in a conversation, and the conversation does not show yet: a draft, and messages that
// are being sent, are queued, or have failed. All of it outlives a reload.

import { NO_RESPONSE, post } from "./api.js";
import { app, newId } from "./app.js";
import { h, icon } from "./dom.js";

const OVERTAKEN = "The conversation has gone on, and does not show this message.";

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

/** Each has its `key` and `text`, the turn `after` which it was sent, and then its own `turn` or a `problem`. */
function messagesOf(session) {
  return JSON.parse(sessionStorage.getItem(`outbox ${session}`)) ?? [];
}

function change(session, changed) {
  const messages = changed(messagesOf(session));
  sessionStorage.setItem(`outbox ${session}`, JSON.stringify(messages));
  return messages;
}

/** The messages that a conversation does not show yet, given the number and the text of each of its turns. */
export function outboxOf(session, turns) {
  const newest = Math.max(0, ...turns.map(({ number }) => number));
  // A message whose response was lost may have arrived all the same.
  const hasArrived = (one) => hasFailed(one) && turns.some(({ number, said }) => number > one.after && said === one.text);
  const waits = (one) => (one.turn ? one.turn > newest : !hasArrived(one));
  // After a reload, the user may write before the turns are shown again.
  sessionStorage.setItem(`shown ${session}`, Math.max(newest, newestShown(session)));
  return change(session, (messages) => messages.filter(waits));
}

function hasFailed({ key, turn }) {
  return !turn && !sending.has(key);
}

/** Whether a message has failed, and the conversation has not gone on since. A later "yes" answers another question. */
function canBeRepeated(session, message) {
  return hasFailed(message) && message.after >= newestKnown(session);
}

function newestShown(session) {
  return Number(sessionStorage.getItem(`shown ${session}`));
}

function newestKnown(session) {
  return Math.max(newestShown(session), ...messagesOf(session).map(({ turn }) => turn ?? 0));
}

/** Send a message. One that has failed may have arrived, so its repeat keeps its key, and takes effect once. */
export async function send(session, text) {
  const failed = messagesOf(session).find((one) => one.text === text && canBeRepeated(session, one));
  const key = failed?.key ?? newId("turn");
  const update = (fields) => change(session, (messages) => messages.map((one) => (one.key === key ? { ...one, ...fields } : one)));
  const isReplaced = (one) => hasFailed(one) && one.text === text;
  change(session, (messages) => [...messages.filter((one) => !isReplaced(one)), { key, text, after: failed?.after ?? newestKnown(session) }]);
  sending.add(key);
  app.refresh();
  // One request at a time, so that the messages keep their order.
  lastRequest = lastRequest.then(async () => {
    if (!failed) update({ after: newestKnown(session) });
    const { turn, problem } = await post("say", { session, text }, key).catch((error) => ({ problem: error.message }));
    sending.delete(key);
    update({ turn, problem });
    app.refresh();
  });
  await lastRequest;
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
          h("p", { class: "warning", role: "alert" }, icon("alert"), canBeRepeated(session, message) ? (problem ?? NO_RESPONSE) : OVERTAKEN),
          h("button", { type: "button", onclick: dismiss }, "Dismiss"),
          canBeRepeated(session, message) &&
            h("button", { type: "button", class: "main", onclick: () => send(session, text) }, "Try again"),
        )
      : h("p", { class: "soft" }, !turn ? "Sending …" : isQueued ? "Queued" : "Sent"),
  );
}
