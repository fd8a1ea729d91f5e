// A batch file: chosen, checked, and only then started.

import { post } from "./api.js";
import { app, go, notice } from "./app.js";
import { h, icon } from "./dom.js";
import { count } from "./words.js";

const MAX_BYTES = 4 * 2 ** 20;

const wording = { prompt: "", id: "" };

// The file, and what the server says about it.
let file = null;
let checked = null;

/** The form for a new batch. */
export function upload() {
  return h(
    "section",
    { class: "card upload", "data-key": "upload" },
    h(
      "label",
      null,
      h("strong", null, "New batch"),
      h("small", null, "XLSX, CSV or JSON lines, one order a row. The file is checked before anything runs."),
      h("input", { type: "file", accept: ".xlsx,.csv,.tsv,.txt,.jsonl,.ndjson,.json", onchange: choose }),
    ),
    template("prompt", "Request, unless the file has a column “text”", "Refund order {Order No}"),
    template("id", "Id, unless the file has a column “id”", "{Order No}"),
    checked && (checked.error ? warning(checked.error) : checked.invalid ? problems() : preview()),
  );
}

function template(name, label, placeholder) {
  const onchange = ({ target }) => {
    wording[name] = target.value;
    if (file) check();
  };
  const input = h("input", { type: "text", value: wording[name], placeholder, onchange });
  return h("label", { "data-key": name }, h("small", null, label), input);
}

async function choose({ target }) {
  const [chosen] = target.files;
  if (!chosen) return;
  const fits = chosen.size <= MAX_BYTES;
  file = fits ? { name: chosen.name, base64: await base64Of(chosen) } : null;
  // Choosing the same file again, after a correction, must be a change too.
  target.value = "";
  if (fits) return check();
  checked = { error: `${chosen.name} is larger than 4 MB: use countermand batch run` };
  app.refresh();
}

async function base64Of(chosen) {
  const bytes = new Uint8Array(await chosen.arrayBuffer());
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

let latest = null;

async function check() {
  const request = { ...file, prompt: wording.prompt || null, id: wording.id || null };
  latest = request;
  checked = null;
  app.refresh();
  const answer = await post("batches/check", request).catch((error) => ({ error: error.message }));
  // What is started must be what is shown, also if the answers arrive in another order.
  if (request === latest) checked = { ...answer, request };
  app.refresh();
}

function warning(text) {
  return h("p", { class: "warning", role: "alert" }, icon("alert"), text);
}

function lines(rows, describe) {
  return h(
    "dl",
    { class: "fields" },
    rows.map((row) => [h("dt", null, `Line ${row.number}`), h("dd", null, describe(row))]),
  );
}

function problems() {
  return [
    warning(`${file.name} has ${count(checked.invalid, "invalid line")}.`),
    lines(checked.problems, ({ field, reason }) => `${field}: ${reason}`),
  ];
}

function preview() {
  const { first, earlier, known } = checked;
  const others = checked.lines - first.length;
  const choices = earlier
    ? [
        startButton("Continue that batch with this file", "main", { batch: earlier.batch }),
        startButton("Run every line again", "danger", { again: true }),
      ]
    : startButton(`Start ${count(checked.lines, "order")}`, "main", {});
  return [
    h("p", null, h("span", { class: "badge good" }, icon("check"), "Valid"), ` ${file.name}`),
    lines(first, ({ text }) => text),
    others > 0 && h("p", { class: "soft" }, `and ${count(others, "other")}`),
    known && h("p", null, `This file continues batch ${checked.batch}. Only new and corrected lines run now.`),
    earlier && warning(earlier.message),
    h("div", { class: "controls" }, choices),
  ];
}

function startButton(text, kind, choice) {
  const onclick = async ({ target }) => {
    const shown = checked;
    target.disabled = true;
    try {
      const { batch, started } = await post("batches", { ...shown.request, ...choice });
      file = checked = null;
      go(`/batches/${batch}`);
      if (!started) notice("Every line of this file has run before, so nothing was started.");
    } catch (error) {
      // Another batch has some of the lines, and the user has to choose.
      if (error.batch) shown.earlier = error;
      else notice(error.message);
      app.refresh();
    }
    target.disabled = false;
  };
  return h("button", { class: kind, "data-key": text, onclick }, text);
}
