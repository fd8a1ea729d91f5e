// A conversation. A message that changes something has a saga, whose steps appear as they run and as they are undone.

import { data } from "./api.js";
import { act, app, go, may, newId } from "./app.js";
import { elements, h, icon } from "./dom.js";
import { branch, editButton, editForm, isEdited, remains } from "./edit.js";
import { isRevocable, revokeButton } from "./revocations.js";
import { stopButton } from "./sagas.js";
import { simulator } from "./simulator.js";
import { spoken, summary, track } from "./track.js";
import { badge, moment, stateOf, title } from "./words.js";

// What this window has sent and the conversation does not show yet.
const local = { session: "", sent: null };

export const chat = {
  title: (id) => (id ? "Chat" : "New chat"),
  topics: (id) => [id ? `session:${id}` : "conversations", ...(app.me.simulator ? ["simulator"] : [])],
  view: (id) => [h("div", { class: "conversation", "data-key": "conversation" }, conversation(id)), simulator()],
};

function conversation(id) {
  if (local.session !== (id ?? "")) Object.assign(local, { session: id ?? "", sent: null });
  const table = data.get(`session:${id}`) ?? {};
  const all = Object.entries(table)
    .filter(([key]) => key.startsWith("turn/"))
    .sort(([first], [second]) => first.localeCompare(second, "en", { numeric: true }))
    .map(([, saga]) => saga);
  const turns = branch(all);
  if (all.some((saga) => saga.id === local.sent?.saga)) local.sent = null;
  const running = turns.find((saga) => saga.running);
  const newest = running ?? turns.at(-1);
  document.getElementById("status").textContent = newest ? spoken(newest) : "";
  const fresh = !turns.length && !local.sent;
  const own = may("chat") && (!turns.length || turns[0].by === app.me.name);
  const editable = own && !running && !local.sent && !table.closed;
  return [
    h("h1", { class: fresh ? "" : "unseen" }, fresh ? "What should be done?" : "Chat"),
    fresh
      ? h(
          "p",
          { class: "lead" },
          "The agents do it step by step. If anything fails, or you stop them, their steps are undone in reverse order.",
        )
      : h(
          "div",
          { class: "turns", "data-key": "turns" },
          turns.map((saga, place) => turnView(saga, table[`words/${saga.id}`], turns[place + 1], editable && id)),
          local.sent
            ? h("section", { class: "turn-view", "data-key": "sent" }, h("p", { class: "said" }, local.sent.text))
            : own && newest && !running && !turns.some((saga) => isEdited(saga)) && suggestedReply(id, newest),
        ),
    table.closed
      ? h("p", { class: "soft" }, "This conversation is closed. ", h("a", { href: "/chat" }, "Start a new one"))
      : own
        ? composer(id, running)
        : h("p", { class: "soft" }, "You can read this conversation. Only its owner can write in it."),
    fresh && own && [examples(), recent()],
  ];
}

function suggestedReply(id, saga) {
  const last = saga.steps.at(-1);
  const text = last?.outcome === "done" && app.me.replies[last.tool];
  return text && h("button", { class: "main reply", "data-key": "reply", onclick: () => say(id, text) }, text);
}

function examples() {
  return (
    app.me.examples.length > 0 &&
    h(
      "section",
      { class: "beginning", "data-key": "examples" },
      h("h2", null, "For example"),
      h(
        "ul",
        { class: "examples" },
        app.me.examples.map((text) => h("li", null, h("button", { type: "button", onclick: () => say(null, text) }, text))),
      ),
    )
  );
}

function recent() {
  const conversations = data.get("conversations")?.conversations;
  return (
    conversations?.length > 0 &&
    h(
      "section",
      { class: "beginning recent", "data-key": "recent" },
      h("h2", null, "Recent conversations"),
      h(
        "ul",
        null,
        conversations.map(({ id, text, started }) =>
          h("li", { "data-key": id }, h("a", { href: `/chat/${id}` }, text || id), h("time", null, moment(started))),
        ),
      ),
    )
  );
}

/** `session` is set if the user can edit the turn now. */
function turnView(saga, words, next, session) {
  // A saga over several messages is shown once, at the newest.
  const continued = saga.transaction && saga.transaction === next?.transaction;
  const acted = saga.steps.some((step) => step.effect !== "read");
  const text = saga.text ? elements(saga.answer) : words;
  return h(
    "section",
    { class: "turn-view", "data-key": saga.id },
    remains("Not undone by this edit", saga.withdrawn?.remains),
    saga.said && h("p", { class: "said" }, saga.said),
    session && saga.text && (isEdited(saga, "Edit") ? editForm(session, saga) : editButton(session, saga, "Edit")),
    saga.steps.length > 0 && !continued && (acted ? sagaCard(saga) : reads(saga)),
    text
      ? h("div", { class: "answer" }, text)
      : saga.running && !saga.steps.length && h("p", { class: "answer thinking" }, "Thinking …"),
    saga.ending === "open" &&
      !continued &&
      saga.cause &&
      h("p", { class: "answer" }, `Since then, it was rolled back: ${saga.cause.message}.`),
    saga.cause?.kind === "revoked" &&
      saga.state.endsWith("compensated") &&
      h("p", { class: "answer" }, `Since then, this was ${saga.state === "compensated" ? "" : "partly "}undone.`),
    // The answer was given before the rollback had ended.
    ["compensating", "needs_attention"].includes(saga.ending) &&
      saga.state === "compensated" &&
      h("p", { class: "answer" }, "Since then, the rollback has finished."),
    session && !continued && isRevocable(saga) && revokeButton("Revoke …", { id: saga.transaction }, "again"),
    session &&
      saga.text &&
      !next &&
      (isEdited(saga, "Regenerate") ? editForm(session, saga) : editButton(session, saga, "Regenerate")),
  );
}

function reads(saga) {
  return h(
    "p",
    { class: "reads" },
    saga.steps.map((step) => h("span", null, icon(step.outcome === "refused" ? "cross" : "check"), title(step.tool))),
  );
}

function sagaCard(saga) {
  return h(
    "div",
    { class: "card saga", "data-key": "saga" },
    h(
      "header",
      null,
      badge(stateOf(saga)),
      h("span", { class: "soft" }, summary(saga)),
      h("a", { href: `/sagas/${saga.transaction}` }, "Details"),
    ),
    track(saga),
    saga.state === "compensating" &&
      !saga.running &&
      h("p", { class: "soft" }, "The rollback continues by itself. This page follows it."),
    saga.state === "needs_attention" &&
      h(
        "p",
        { class: "warning" },
        icon("alert"),
        `Still in effect: ${saga.residuals.map((one) => title(one.tool)).join(", ")}. `,
        may("operate") && h("a", { href: "/residuals" }, "Decide"),
      ),
  );
}

function composer(id, running) {
  const send = (event) => {
    event.preventDefault();
    const box = event.target.closest("form").elements.text;
    const text = box.value.trim();
    if (!text) return;
    box.value = "";
    say(id, text);
  };
  const enter = (event) => {
    if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
      event.preventDefault();
      event.target.form.requestSubmit();
    }
  };
  return h(
    "form",
    { class: ["composer", !id && "first"], "data-key": "composer", onsubmit: send },
    h("textarea", {
      name: "text",
      rows: 1,
      maxlength: 16000,
      "aria-label": "Your message",
      placeholder: id ? "Reply" : "Describe your order",
      onkeydown: enter,
    }),
    h(
      "div",
      { class: "controls" },
      running?.state === "open" && stopButton(running),
      h("button", { class: "main", "data-key": "send" }, "Send"),
    ),
  );
}

async function say(id, text) {
  const session = id ?? newId("chat");
  if (!id) go(`/chat/${session}`);
  Object.assign(local, { session, sent: { text } });
  app.refresh();
  const ticket = await act("say", { session, text }, keyFor(session, text));
  if (ticket) {
    sessionStorage.removeItem(session);
    local.sent = { text, saga: ticket.saga_id };
  } else {
    local.sent = null;
    document.querySelector(".composer textarea").value = text;
  }
  app.refresh();
  scrollToEnd();
}

/** A message that got no response may have arrived. If it is sent again next, even after a reload, it keeps its key. */
function keyFor(session, text) {
  const unconfirmed = JSON.parse(sessionStorage.getItem(session));
  const key = unconfirmed?.text === text ? unconfirmed.key : newId("turn");
  sessionStorage.setItem(session, JSON.stringify({ text, key }));
  return key;
}

function scrollToEnd() {
  requestAnimationFrame(() => scrollTo(0, document.body.scrollHeight));
}
