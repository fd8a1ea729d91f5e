// A batch file: chosen, checked, and only then started.

import { act, app, go, notice } from "./app.js";
import { h, icon } from "./dom.js";
import { count } from "./words.js";

const MAX_BYTES = 4 * 2 ** 20;

// The file, and what the server says about it.
let chosen = null;

/** The form for a new batch. */
export function upload() {
  return h(
    "section",
    { class: "card upload", "data-key": "upload" },
    h(
      "label",
      null,
      h("strong", null, "New batch"),
      h("small", null, "JSON lines or CSV, one order a line. The file is checked before anything runs."),
      h("input", { type: "file", accept: ".jsonl,.ndjson,.json,.csv,.tsv", onchange: choose }),
    ),
    chosen && (chosen.invalid ? problems(chosen) : preview(chosen)),
  );
}

async function choose({ target }) {
  const [file] = target.files;
  chosen = null;
  const content = file && (await textOf(file));
  // Choosing the same file again, after a correction, must be a change too.
  target.value = "";
  if (content !== undefined) {
    const checked = await act("batches/check", { name: file.name, content });
    chosen = checked && { ...checked, name: file.name, content };
  }
  app.refresh();
}

async function textOf(file) {
  if (file.size > MAX_BYTES) return notice(`${file.name} is larger than 4 MB: use countermand batch run`);
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(await file.arrayBuffer());
  } catch {
    return notice(`${file.name} is not UTF-8 text: save it as UTF-8`);
  }
}

function lines(rows, describe) {
  return h(
    "dl",
    { class: "fields" },
    rows.map((row) => [h("dt", null, `Line ${row.number}`), h("dd", null, describe(row))]),
  );
}

function problems(file) {
  return [
    h("p", { class: "warning" }, icon("alert"), `${file.name} has ${count(file.invalid, "invalid line")}.`),
    lines(file.problems, ({ field, reason }) => `${field}: ${reason}`),
  ];
}

function preview(file) {
  const start = async (event) => {
    event.target.disabled = true;
    const started = await act("batches", { name: file.name, content: file.content });
    event.target.disabled = false;
    if (!started) return;
    chosen = null;
    go(`/batches/${started.batch}`);
    if (!started.started) notice("Every line of this file has run before, so nothing was started.");
  };
  return [
    h("p", null, h("span", { class: "badge good" }, icon("check"), "Valid"), ` ${file.name}`),
    lines(file.first, ({ text }) => text),
    file.lines > file.first.length && h("p", { class: "soft" }, `and ${count(file.lines - file.first.length, "other")}`),
    file.known && h("p", null, "A file with this name has run before. Only new and corrected lines run now."),
    h("div", { class: "controls" }, h("button", { class: "main", onclick: start }, `Start ${count(file.lines, "order")}`)),
  ];
}
