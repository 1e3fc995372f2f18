// Creates and updates DOM elements. Strings always become text nodes and never HTML, because names and messages come
// from other nodes and could otherwise inject markup.
"use strict";

const SVG = "http://www.w3.org/2000/svg";

/** The icon of each tone, as an SVG path in a 16 by 16 square. The shapes differ, so that no state relies on colour. */
const ICONS = {
  good: "M4.6 8.3l2.3 2.3 4.5-4.9",
  warn: "M8 4.4v4.2M8 11.4v.1",
  bad: "M5.4 5.4l5.2 5.2M10.6 5.4l-5.2 5.2",
  neutral: "M5 8h6",
  info: "M8 7.4v4.2M8 4.6v.1",
  unknown: "M6 6.2a2 2 0 1 1 3.1 1.7C8.4 8.4 8 8.6 8 9.3M8 11.8v.1",
  deploy: "M8 11.6V4.8M5.2 7.4L8 4.6l2.8 2.8",
};

const byId = (id) => document.getElementById(id);

/** Returns the value of a colour in style.css, such as "good". */
const themeColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...present(children));
  return node;
}

/** Creates an HTML element. `attributes` is an object, or a string with the classes. */
function html(tag, attributes, ...children) {
  const all = typeof attributes === "string" ? attributes && { class: attributes } : attributes;
  return fill(document.createElement(tag), all, children);
}

const svg = (tag, attributes, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);

const icon = (tone) =>
  svg("svg", { class: `icon ${tone}`, viewBox: "0 0 16 16", "aria-hidden": true },
    svg("circle", { cx: 8, cy: 8, r: 8 }), svg("path", { d: ICONS[tone] }));

/** Returns the icon of a tone as a URL, for the browser's tab. */
function iconUrl(tone) {
  const line = { fill: "none", stroke: themeColor("card"), "stroke-width": 2, "stroke-linecap": "round" };
  const image = svg("svg", { viewBox: "0 0 16 16" },
    svg("circle", { cx: 8, cy: 8, r: 8, fill: themeColor(tone) }), svg("path", { d: ICONS[tone], ...line }));
  return `data:image/svg+xml,${encodeURIComponent(new XMLSerializer().serializeToString(image))}`;
}

/** Shows a state as an icon and a word. */
const stateLabel = ({ tone, label }) => html("span", `state ${tone}`, icon(tone), label);

/**
 * Gives `parent` these children, and changes only the nodes that differ. That way, focus and selected text survive an
 * update, and a screen reader does not repeat an unchanged verdict.
 */
function update(parent, ...children) {
  const wanted = present(children).map((child) => (typeof child === "string" ? new Text(child) : child));
  wanted.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (!old.isEqualNode(child)) updateNode(old, child);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function updateNode(old, wanted) {
  if (old instanceof Text) {
    old.data = wanted.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  update(old, ...wanted.childNodes);
}
