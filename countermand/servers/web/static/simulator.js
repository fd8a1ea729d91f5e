// The simulated providers: faults to switch on, next to what they hold.

import { data } from "./api.js";
import { act, app } from "./app.js";
import { h } from "./dom.js";
import { count } from "./words.js";

/** The panel next to a conversation. */
export function simulator() {
  const state = data.get("simulator")?.state;
  return (
    state &&
    h(
      "aside",
      { class: "card simulator", "data-key": "simulator", "aria-label": "Simulated providers" },
      h("h2", null, "Break something"),
      h("p", { class: "soft" }, "The providers are simulated. Switch on a fault, then place an order."),
      h("ul", null, state.faults.map(faultSwitch)),
      h("h2", null, "The providers hold now"),
      h(
        "dl",
        { class: "held" },
        Object.entries(state.held).map(([kind, amount]) => [
          h("dt", null, kind),
          h("dd", { class: amount && "some" }, amount || "none"),
        ]),
      ),
    )
  );
}

function faultSwitch({ name, label, consequence, on, hits }) {
  const flip = async () => {
    const state = await act("faults", { fault: name, on: !on });
    if (state && data.has("simulator")) data.get("simulator").state = state;
    app.refresh();
  };
  return h(
    "li",
    null,
    h(
      "button",
      { type: "button", role: "switch", "aria-checked": String(on), onclick: flip },
      h("span", null, label, h("small", null, consequence), on && h("small", null, `${count(hits, "call")} hit`)),
    ),
  );
}
