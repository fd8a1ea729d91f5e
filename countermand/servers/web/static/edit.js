// Editing a message, or having it answered again: first what that will undo, and afterwards what has remained.

import { post } from "./api.js";
import { act, app, may, newId } from "./app.js";
import { h, icon } from "./dom.js";
import { capitalized, sagaLink, title } from "./words.js";

// The turn whose confirmation is open, with the server's preview.
let open = null;
// The turns and their states, as a text that changes with them.
let conversation = "";

/** A turn's number. */
export const numberOf = (saga) => Number(saga.id.split("/t").at(-1));

/** The turns that no edit has withdrawn. */
export function branch(turns) {
  const withdraws = (edit, saga) => edit.withdrawn?.first <= numberOf(saga) && numberOf(saga) < numberOf(edit);
  return turns.filter((saga) => !turns.some((edit) => withdraws(edit, saga)));
}

/** Whether a turn's confirmation is open, or the one with this label. */
export function isEdited(saga, label = open?.label) {
  return open?.id === saga.id && open.label === label;
}

/** Preview again whenever the conversation has changed, as by a revocation or in another window. */
export async function keepPreviewCurrent(session, turns) {
  conversation = JSON.stringify(turns.map(({ id, state, running, residuals }) => [id, state, running, residuals.length]));
  if (open && !turns.some((saga) => isEdited(saga))) open = null;
  if (!open || open.busy || open.previewed === conversation || turns.some((saga) => saga.running)) return;

  const asked = Object.assign(open, { previewed: conversation, busy: "Checking …" });
  const found = await post("edit/check", { session, turn: numberOf(asked) }).catch((error) => ({ refusal: error.message }));
  Object.assign(asked, { refusal: "", busy: "", ...found });
  app.refresh();
}

/** The button that opens a turn's confirmation: "Edit" with its text to change, or "Regenerate". */
export function editButton(session, saga, label) {
  const preview = async () => {
    const previewed = conversation;
    const found = await act("edit/check", { session, turn: numberOf(saga) });
    open = found && { ...found, id: saga.id, label, key: newId("edit"), previewed };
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
  const { label, newest, digest, sagas, key, busy, problem, refusal } = open;
  const effects = sagas.filter((one) => !one.why_left_whole).flatMap((one) => one.effects);
  const undone = effects.filter((effect) => effect.undo);
  const lasting = effects.filter((effect) => !effect.undo);
  const left = sagas.filter((one) => one.why_left_whole);
  const refunds = sagas.flatMap((one) => one.refunds);
  const stands = left.length > 0 || lasting.some((effect) => !effect.is_void);
  const close = () => {
    open = null;
    app.refresh();
  };
  const send = async (event) => {
    event.preventDefault();
    const text = event.target.elements.text?.value ?? saga.said;
    const sent = Object.assign(open, { busy: "Undoing …", problem: "" });
    app.refresh();
    // The server refuses an edit whose preview is out of date.
    const failed = (error) => Object.assign(sent, { busy: "", problem: error.message }, error.status && { previewed: "" });
    await post("edit", { session, turn: numberOf(saga), newest, digest, text }, key).then(close, failed);
    app.refresh();
  };
  return h(
    "form",
    { class: "card editing", "data-key": `edit-${label}`, "aria-label": label, onsubmit: send },
    label === "Edit" &&
      h("textarea", { name: "text", required: true, maxlength: 16000, "aria-label": "Edited message" }, saga.said),
    h("h2", null, undone.length ? "This undoes, in this order" : left.length ? "Nothing will be undone" : "There is nothing to undo"),
    effectList("ol", undone),
    refunds.length > 0 && h("p", null, `You get ${refunds.join(" and ")} back.`),
    left.map((one) => remains("Stays in effect", one.effects, one.why_left_whole)),
    lasting.length > 0 && remains("Can't be undone", lasting),
    stands && h("p", { class: "soft" }, "If your new message asks for any of that again, our staff have to approve it first."),
    (refusal || problem) && h("p", { class: "warning", role: "alert" }, icon("alert"), refusal || problem),
    h(
      "div",
      { class: "controls", "data-key": "controls" },
      h("button", { type: "button", disabled: Boolean(busy), onclick: close }, "Cancel"),
      h("button", { class: "main", disabled: Boolean(busy || refusal) }, busy || (undone.length ? "Undo and send" : left.length ? "Keep it and send" : "Send again")),
    ),
  );
}

function remains(heading, effects, why) {
  const head = h("h2", { class: "warning" }, icon("lock"), heading);
  return h("div", { class: "remains" }, head, effectList("ul", effects), why && h("p", null, why));
}

/** Effects, each with what its undo does. */
export function effectList(tag, effects) {
  const line = (effect) =>
    h(
      "li",
      null,
      h("a", { href: sagaLink(effect.saga) }, effect.name ? capitalized(effect.name) : title(effect.tool)),
      may("inspect") && [h("small", null, effect.undo), h("code", null, `${effect.tool} ${effect.args}`)],
    );
  return effects.length > 0 && h(tag, { class: "effects" }, effects.map(line));
}
