// A conversation. A message that changes something has a saga, whose steps appear as they run and as they are undone.

import { data } from "./api.js";
import { app, go, may, newId } from "./app.js";
import { RECENT, recent } from "./conversations.js";
import { elements, h, icon } from "./dom.js";
import { branch, editButton, editForm, effectList, isEdited, keepPreviewCurrent, numberOf } from "./edit.js";
import { draftOf, keepDraft, outboxOf, outgoing, send } from "./outbox.js";
import { isRevocable, revokeButton } from "./revocations.js";
import { stopButton } from "./sagas.js";
import { simulator } from "./simulator.js";
import { spoken, summary, track } from "./track.js";
import { badge, capitalized, stateOf, title } from "./words.js";

export const chat = {
  title: (id) => (id ? "Chat" : "New chat"),
  topics: (id) => [id ? `session:${id}` : RECENT, ...(app.me.simulator ? ["simulator"] : [])],
  view: (id) => [h("div", { class: "conversation", "data-key": "conversation" }, conversation(id)), simulator()],
};

function conversation(id) {
  const table = data.get(`session:${id}`) ?? {};
  const all = Object.entries(table)
    .filter(([key]) => key.startsWith("turn/"))
    .sort(([first], [second]) => first.localeCompare(second, "en", { numeric: true }))
    .map(([, saga]) => saga);
  const turns = branch(all);
  const outbox = id ? outboxOf(id, all.map((saga) => ({ number: numberOf(saga), said: saga.said }))) : [];
  keepPreviewCurrent(id, turns);
  const running = turns.find((saga) => saga.running);
  const newest = running ?? turns.at(-1);
  document.getElementById("status").textContent = newest ? spoken(newest) : "";
  const fresh = !turns.length && !outbox.length;
  const own = may("chat") && (!turns.length || turns[0].by === app.me.name);
  const editable = own && !running && !outbox.length && !table.closed;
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
          turns.map((saga, place) => [
            leftByEdit(saga, all, editable),
            turnView(saga, table[`words/${saga.id}`], turns[place + 1], editable && id),
          ]),
          outbox.map((message, place) => outgoing(id, message, Boolean(running) || place > 0)),
          editable && newest && !turns.some((saga) => isEdited(saga)) && suggestedReply(id, newest),
        ),
    table.closed
      ? h("p", { class: "soft" }, "This conversation is closed. ", h("a", { href: "/chat" }, "Start a new one"))
      : own
        ? composer(id, running)
        : h("p", { class: "soft" }, "You can read this conversation. Only its owner can write in it."),
    fresh && own && !id && [examples(), recent()],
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

/** What an edit has not undone. An order that stands keeps its card, although its messages are gone. */
function leftByEdit({ id, withdrawn }, all, editable) {
  const remains = withdrawn?.remains ?? [];
  const standing = new Set(remains.filter((effect) => !effect.is_void).map((effect) => effect.saga));
  const orders = [...standing].flatMap((saga) => all.findLast(({ transaction }) => transaction === saga) ?? []);
  const others = remains.filter((effect) => !orders.some(({ transaction }) => transaction === effect.saga));
  const order = (saga) =>
    h(
      "div",
      { class: "turn-view", "data-key": saga.id },
      h("p", null, capitalized(saga.summary)),
      sagaCard(saga),
      editable && isRevocable(saga) && revokeButton("Revoke …", { id: saga.transaction }, "again"),
    );
  return (
    remains.length > 0 &&
    h(
      "section",
      { class: "remains", "data-key": `remains ${id}` },
      h("h2", { class: standing.size > 0 ? "warning" : "soft" }, standing.size > 0 && icon("lock"), "Not undone by this edit"),
      effectList("ul", others),
      orders.map(order),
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
      h("p", { class: "answer" }, sinceRevoked(saga)),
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

function sinceRevoked(saga) {
  if (saga.state === "compensated") return "Since then, this was undone.";
  if (!saga.leaves_only_traces) return `Since then, this was partly undone. ${saga.guidance.remains}`;
  const left = saga.steps.filter((step) => saga.residuals.some((residual) => residual.step_no === step.no));
  return `Since then, this was undone, except for what can't be: ${left.map((step) => step.name).join(", ")}.`;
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
    track(saga, saga.text),
    saga.state === "compensating" &&
      !saga.running &&
      h("p", { class: "soft" }, "The rollback continues by itself. This page follows it."),
    saga.state === "partly_compensated" && saga.cause?.kind !== "revoked" && h("p", { class: "soft" }, saga.guidance.remains),
    saga.state === "needs_attention" &&
      h(
        "p",
        { class: "warning" },
        icon("alert"),
        saga.guidance.remains,
        may("operate") ? h("a", { href: `/sagas/${saga.transaction}` }, "Decide") : " Our staff will look into it.",
      ),
  );
}

function composer(id, running) {
  const submit = (event) => {
    event.preventDefault();
    const written = event.target.elements.text;
    const text = written.value.trim();
    if (!text) return;
    written.value = "";
    keepDraft(id, "");
    say(id, text);
  };
  const enter = (event) => {
    if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
      event.preventDefault();
      event.target.form.requestSubmit();
    }
  };
  const box = h("textarea", {
    name: "text",
    rows: 1,
    maxlength: 16000,
    "aria-label": "Your message",
    placeholder: id ? "Reply" : "Describe your order",
    onkeydown: enter,
    oninput: (event) => keepDraft(id, event.target.value),
  });
  return h(
    "form",
    { class: ["composer", !id && "first"], "data-key": `composer ${id}`, onsubmit: submit },
    Object.assign(box, { value: draftOf(id) }),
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
  const sent = send(session, text);
  scrollToEnd();
  await sent;
  if (location.pathname === `/chat/${session}`) scrollToEnd();
}

function scrollToEnd() {
  requestAnimationFrame(() => scrollTo(0, document.body.scrollHeight));
}
