// Builds elements, and updates the page in place. Every text becomes a text node: nothing here can create markup
// from data.

const SVG = "http://www.w3.org/2000/svg";

// Control characters, and those that reorder the text around them: a call must look like what it is.
const ACTIVE = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u202a-\u202e\u2028\u2029\u2066-\u2069]/g;

function visible(text) {
  return text.replace(ACTIVE, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** An element. Properties that begin with "on" are event handlers; a class may be a list with empty items. */
export function h(name, properties, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(properties ?? {})) {
    if (key.startsWith("on")) element[key] = value;
    else if (key === "class") element.className = [value].flat().filter(Boolean).join(" ");
    else if (key === "width" || key === "height") element.style[key] = value;
    else if (value === true) element.setAttribute(key, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(key, value);
  }
  const given = children.flat(Infinity).filter((child) => child || child === 0);
  element.append(...given.map((child) => (child instanceof Node ? child : visible(String(child)))));
  return element;
}

/** The elements of a model's answer, which the server has made from its Markdown. */
export function elements(nodes) {
  return nodes.map((node) => (typeof node === "string" ? node : h(node[0], node[1], elements(node.slice(2)))));
}

const ICONS = {
  check: "M3.5 8.5l3 3 6-7",
  cross: "M4.5 4.5l7 7m0-7l-7 7",
  back: "M6.5 3.5L3 7l3.5 3.5M3 7h6.5a3.5 3.5 0 010 7H7",
  alert: "M8 4v5m0 2.6v.1",
  lock: "M4 7.5h8v6H4zM5.5 7.5V5a2.5 2.5 0 015 0v2.5",
  search: "M7 11.5a4.5 4.5 0 100-9 4.5 4.5 0 000 9zm3.3-1.2l3.2 3.2",
  arrow: "M6 3.5L10.5 8 6 12.5",
};

/** A decorative icon. */
export function icon(name) {
  const svg = document.createElementNS(SVG, "svg");
  svg.setAttribute("viewBox", "0 0 16 16");
  svg.setAttribute("class", "icon");
  svg.setAttribute("aria-hidden", "true");
  const path = document.createElementNS(SVG, "path");
  path.setAttribute("d", ICONS[name]);
  svg.append(path);
  return svg;
}

/** Make an element's children equal to the given ones, and keep the elements, so that focus and input stay. */
export function render(parent, children) {
  const wanted = children.flat(Infinity).filter(Boolean);
  const keyed = new Map([...parent.children].filter((one) => one.dataset.key).map((one) => [one.dataset.key, one]));
  const kept = new Set(wanted.map((node) => node.dataset?.key).filter(Boolean));
  let place = parent.firstChild;
  for (const node of wanted) {
    const key = node.dataset?.key;
    const old = key ? keyed.get(key) : place;
    if (old && old.nodeName === node.nodeName && old.dataset?.key === key) {
      // Moving an element takes the focus from the input in it, so remove what is before it if possible.
      while (place !== old && place && !kept.has(place.dataset?.key)) {
        const next = place.nextSibling;
        place.remove();
        place = next;
      }
      if (old !== place) parent.insertBefore(old, place);
      update(old, node);
      place = old.nextSibling;
    } else {
      parent.insertBefore(node, place);
    }
  }
  while (place) {
    const next = place.nextSibling;
    place.remove();
    place = next;
  }
}

// What people change themselves: an opened step stays open, and a text stays written.
const KEPT = new Set(["open", "value", "style"]);
const HANDLERS = ["onclick", "onsubmit", "oninput", "onchange", "onkeydown", "ontoggle"];

function update(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!node.hasAttribute(name) && !KEPT.has(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value && !KEPT.has(name)) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) old[name] = node[name];
  for (const size of ["width", "height"]) if (old.style[size] !== node.style[size]) old.style[size] = node.style[size];
  render(old, [...node.childNodes]);
}
