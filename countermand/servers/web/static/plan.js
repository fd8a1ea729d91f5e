// The steps that a dry run has planned.

import { h } from "./dom.js";
import { money, title } from "./words.js";

/** The lines of a plan in their order, with the point after which nothing can be undone. */
export function planned(lines) {
  return h(
    "ol",
    { class: "planned" },
    lines.map((line) => [
      line.point_of_no_return && h("li", { class: "pivot" }, h("span", null, "Point of no return")),
      h(
        "li",
        null,
        h("span", { class: "name" }, title(line.tool)),
        line.price && h("span", { class: "money" }, money(line.price)),
        h("small", null, `Undo: ${line.undo}`, line.asks && " · needs an approval"),
      ),
    ]),
  );
}
