// Builds and updates elements. Strings always become text nodes, never markup.

import { legible } from "./format.js";

const SVG = new Set(["svg", "g", "path", "circle", "rect", "text", "title"]);
const EVENTS = ["onclick", "oninput"];

export const $ = (selector) => document.querySelector(selector);

/** h("td.number", {title: "…"}, ...children). The attributes are optional. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (EVENTS.includes(name)) element[name] = value;
    else if (isShown(value)) element.setAttribute(name, value);
  }
  const asNode = (child) => (typeof child === "string" ? legible(child) : child);
  element.append(...children.flat(Infinity).filter(isShown).map(asNode));
  return element;
}

const isShown = (value) => value != null && value !== false;

export const setText = (selector, text) => ($(selector).textContent = legible(text));

/** Give `old` the children of `fresh` in place, which keeps focus, selection and scrolling. */
export function patch(old, fresh) {
  const wanted = [...fresh.childNodes];
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
  wanted.forEach((node, index) => {
    const present = old.childNodes[index];
    if (!present) old.append(node);
    else if (present.nodeName !== node.nodeName) present.replaceWith(node);
    else if (node instanceof Element) patchElement(present, node);
    else if (present.data !== node.data) present.data = node.data;
  });
}

function patchElement(old, fresh) {
  if (old.nodeName === "DETAILS") fresh.open = old.open;
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of EVENTS) old[name] = fresh[name];
  if (old.nodeName === "INPUT" && old !== document.activeElement) old.value = fresh.value;
  patch(old, fresh);
}
