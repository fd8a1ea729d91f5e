// Editing a message, or having it answered again: first what that will undo, and afterwards what has remained.

import { act, app, may, newId } from "./app.js";
import { h, icon } from "./dom.js";
import { sagaLink, title } from "./words.js";

// The turn whose confirmation is open, with the server's preview.
let open = null;

const numberOf = (saga) => Number(saga.id.split("/t").at(-1));

/** The turns that no edit has withdrawn. */
export function branch(turns) {
  const withdraws = (edit, saga) => edit.withdrawn?.first <= numberOf(saga) && numberOf(saga) < numberOf(edit);
  return turns.filter((saga) => !turns.some((edit) => withdraws(edit, saga)));
}

/** Whether a turn's confirmation is open, or the one with this label. */
export function isEdited(saga, label = open?.label) {
  return open?.id === saga.id && open.label === label;
}

/** The button that opens a turn's confirmation: "Edit" with its text to change, or "Regenerate". */
export function editButton(session, saga, label) {
  const preview = async () => {
    const found = await act("edit/check", { session, turn: numberOf(saga) });
    open = found && { ...found, id: saga.id, label, key: newId("edit"), busy: false };
    app.refresh();
    requestAnimationFrame(() => {
      document.querySelector(".editing :is(textarea, button)")?.focus({ preventScroll: true });
      document.querySelector(".editing")?.scrollIntoView({ block: "nearest" });
    });
  };
  return h("button", { type: "button", class: ["again", label.toLowerCase()], "data-key": label, onclick: preview }, label);
}

/** The confirmation. */
export function editForm(session, saga) {
  const { label, newest, effects, key, busy } = open;
  const undone = effects.filter((effect) => effect.undo);
  const close = () => {
    open = null;
    app.refresh();
  };
  const send = async (event) => {
    event.preventDefault();
    const text = event.target.elements.text?.value ?? saga.said;
    const sent = Object.assign(open, { busy: true });
    app.refresh();
    if (await act("edit", { session, turn: numberOf(saga), newest, text }, key)) return close();
    sent.busy = false;
    app.refresh();
  };
  return h(
    "form",
    { class: "card editing", "data-key": `edit-${label}`, "aria-label": label, onsubmit: send },
    label === "Edit" &&
      h("textarea", { name: "text", required: true, maxlength: 16000, "aria-label": "Edited message" }, saga.said),
    h("h2", null, undone.length ? "This undoes, in this order" : "There is nothing to undo"),
    undone.length > 0 && h("ol", { class: "effects" }, undone.map(line)),
    remains(
      "Can't be undone",
      effects.filter((effect) => !effect.undo),
    ),
    h(
      "div",
      { class: "controls" },
      h("button", { type: "button", disabled: busy, onclick: close }, "Cancel"),
      h("button", { class: "main", disabled: busy }, busy ? "Undoing …" : undone.length ? "Undo and send" : "Send again"),
    ),
  );
}

/** Effects that an edit leaves. */
export function remains(heading, effects = []) {
  return (
    effects.length > 0 &&
    h(
      "div",
      { class: "remains", "data-key": "remains" },
      h("h2", { class: "warning" }, icon("lock"), heading),
      h("ul", { class: "effects" }, effects.map(line)),
      h("p", { class: "soft" }, "In this conversation, another such call is refused or needs an approval."),
    )
  );
}

function line(effect) {
  return h(
    "li",
    null,
    h("a", { href: sagaLink(effect.saga) }, title(effect.tool)),
    h("small", null, effect.undo),
    may("inspect") && h("code", null, effect.args),
  );
}
