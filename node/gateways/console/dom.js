// Elements of the pages. Text is always set as text, never as markup.

import { RequestError } from "./api.js";

/**
 * What an element contains; lists may be nested.
 * @typedef {Node | string | number | null | undefined | false | any[]} Child
 */

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path", "line", "text", "g", "rect", "circle", "title"]);

/**
 * The properties that `update` copies.
 * @type {WeakMap<Element, Record<string, any>>}
 */
const properties = new WeakMap();

/**
 * Creates an element. Names that begin with `on` are handlers, `value`, `checked`, `disabled` and such are properties,
 * all others are attributes.
 * @param {string} tag `tag.class.class` @param {Record<string, any>} [attributes] @param {...Child} children
 * @returns {any}
 */
export function h(tag, attributes = {}, ...children) {
  const [name, ...classes] = tag.split(".");
  const element = SVG_TAGS.has(name) ? document.createElementNS(SVG, name) : document.createElement(name);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  /** @type {Record<string, any>} */
  const own = {};
  for (const [key, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (key.startsWith("on") || ["value", "checked", "files"].includes(key)) own[key] = value;
    else element.setAttribute(key, value === true ? "" : String(value));
  }
  Object.assign(element, own);
  properties.set(element, own);
  append(element, children);
  return element;
}

/** @param {Element} element @param {Child[]} children */
function append(element, children) {
  for (const child of children) {
    if (Array.isArray(child)) append(element, child);
    else if (child !== null && child !== undefined && child !== false) element.append(/** @type {any} */ (child));
  }
}

/**
 * Updates the content of an element to match new nodes. Unchanged nodes are kept, so that the focus, the selection and
 * the scroll position survive a refresh.
 * @param {Element} element @param {...Child} children
 */
export function update(element, ...children) {
  const wanted = h("div", {}, children);
  patchChildren(element, wanted);
}

/** @param {Element} old @param {Element} wanted */
function patchChildren(old, wanted) {
  const news = [...wanted.childNodes];
  const olds = [...old.childNodes];
  news.forEach((node, place) => {
    const there = olds[place];
    if (!there) old.append(node);
    else if (there.nodeName !== node.nodeName || keyOf(there) !== keyOf(node)) there.replaceWith(node);
    else if (there instanceof Element && node instanceof Element) patch(there, node);
    else if (there.nodeValue !== node.nodeValue) there.nodeValue = node.nodeValue;
  });
  olds.slice(news.length).forEach((node) => node.remove());
}

/**
 * Returns the key of a node. `update` does not reuse an element for one with a different key.
 * @param {Node} node
 */
const keyOf = (node) => (node instanceof Element ? node.getAttribute("data-key") : null);

/** @param {Element} old @param {Element} wanted */
function patch(old, wanted) {
  for (const { name } of [...old.attributes]) {
    // A `details` element that the user has opened stays open.
    if (!wanted.hasAttribute(name) && !(name === "open" && old.tagName === "DETAILS")) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const [before, after] = [properties.get(old) ?? {}, properties.get(wanted) ?? {}];
  for (const name of Object.keys({ ...before, ...after })) {
    // What the user typed stays, unless the page has changed the value itself.
    if (name.startsWith("on")) /** @type {any} */ (old)[name] = after[name] ?? null;
    else if (before[name] !== after[name]) /** @type {any} */ (old)[name] = after[name];
  }
  properties.set(old, after);
  patchChildren(old, wanted);
}

/** The symbol of each severity. The shapes differ, so that severities can be told apart without colour. */
const SIGNS = { ok: "✓", warn: "!", bad: "✕", idle: "–", busy: "↻" };
/** @typedef {keyof typeof SIGNS} Severity */

/** @param {Severity} severity @param {Child} [text] */
export const badge = (severity, text) =>
  h(`span.badge.${severity}`, {}, h("span.sign", { "aria-hidden": "true" }, SIGNS[severity]), text);

/** @param {string} title @param {Child} note @param {...Child} children */
export const section = (title, note, ...children) =>
  h("section", {}, h("h2", {}, title), note ? h("p.note", {}, note) : null, children);

/**
 * A table whose rows become cards on narrow screens; each cell then names its column.
 * @param {string[]} columns Those that end with `#` contain numbers. @param {Child[][]} rows @param {string} empty
 */
export function table(columns, rows, empty) {
  if (!rows.length) return h("p.empty", {}, empty);
  const names = columns.map((column) => column.replace("#", ""));
  const kind = (/** @type {number} */ place) => (columns[place].endsWith("#") ? "td.number" : "td");
  const isEmpty = (/** @type {Child} */ cell) => cell === "" || cell === "–";
  const cells = (/** @type {Child[]} */ row) =>
    row.map((cell, place) =>
      h(kind(place), { "data-label": names[place], "data-empty": isEmpty(cell) }, h("div", {}, cell)),
    );
  const head = names.map((name, place) => h(kind(place).replace("td", "th"), { scope: "col" }, name));
  return h(
    "table.cards",
    {},
    h("thead", {}, h("tr", {}, head)),
    h(
      "tbody",
      {},
      rows.map((row) => h("tr", {}, cells(row))),
    ),
  );
}

/** @param {number} value @param {number} most @param {string} label */
export function meter(value, most, label) {
  const share = most > 0 ? Math.min(1, value / most) : 0;
  const severity = share >= 0.95 ? "bad" : share >= 0.8 ? "warn" : "ok";
  const bar = h("svg.meter." + severity, { viewBox: "0 0 100 6", preserveAspectRatio: "none", "aria-hidden": "true" });
  bar.append(h("rect.track", { width: 100, height: 6 }), h("rect.value", { width: 100 * share, height: 6 }));
  return h("div.metered", {}, h("span", {}, label), bar);
}

/**
 * A command to copy.
 * @param {string} command
 */
export function command(command) {
  const button = h("button.small", { type: "button", onclick: () => copy(command, button) }, "Copy");
  return h("div.command", {}, h("code", {}, command), button);
}

/** @param {string} text @param {HTMLElement} button */
export async function copy(text, button) {
  const before = button.textContent;
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Browsers offer the clipboard only to pages that came over HTTPS.
    const area = h("textarea", { value: text });
    (button.closest("dialog") ?? document.body).append(area);
    area.select();
    document.execCommand("copy");
    area.remove();
  }
  button.textContent = "Copied";
  setTimeout(() => (button.textContent = before), 1500);
}

/** @param {unknown} error */
export function failure(error) {
  const advice =
    error instanceof RequestError ? error.advice : "Reload the page. If it stays, report it with this text.";
  const text = error instanceof Error ? error.message : String(error);
  return h("div.failure", { role: "alert" }, badge("bad", h("strong", {}, text)), advice ? h("p", {}, advice) : null);
}

/**
 * Opens a dialog. The Escape key closes it, and so does the function that is passed to `content`.
 * @param {string} title @param {(close: () => void) => Child} content
 */
export function openDialog(title, content) {
  const dialog = h("dialog", { "aria-label": title, onclose: () => dialog.remove() });
  const close = () => dialog.close();
  const end = h("button.close", { type: "button", "aria-label": "Close", onclick: close }, "✕");
  dialog.append(h("header", {}, h("h2", {}, title), end), h("div.content", {}, content(close)));
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * A form that sends its fields, shows what fails and can't be sent twice.
 * @param {Child} fields @param {string} action The text of its button.
 * @param {(fields: Record<string, string>) => Promise<unknown>} send @param {string} [kind] `danger` for what destroys.
 */
export function form(fields, action, send, kind = "primary") {
  const button = h(`button.${kind}`, {}, action);
  const result = h("div", {});
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    result.replaceChildren();
    try {
      const entries = [...new FormData(/** @type {HTMLFormElement} */ (event.target))];
      await send(Object.fromEntries(entries.map(([name, value]) => [name, String(value)])));
    } catch (error) {
      result.replaceChildren(failure(error));
    } finally {
      button.disabled = false;
    }
  };
  return h("form", { onsubmit }, fields, h("div.actions", {}, button), result);
}

/** @param {string} label @param {string} name @param {Record<string, any>} [attributes] @param {string} [note] */
export const field = (label, name, attributes = {}, note) =>
  h("label", {}, h("span", {}, label), h("input", { name, ...attributes }), note ? h("small", {}, note) : null);

/** @param {string} label @param {string} name @param {[string, string][]} options @param {string} now */
export function choice(label, name, options, now) {
  const items = options.map(([value, text]) => h("option", { value, selected: value === now }, text));
  return h("label", {}, h("span", {}, label), h("select", { name }, items));
}

/** @param {string} label @param {string} name @param {boolean} [checked] */
export const checkbox = (label, name, checked = false) =>
  h("label.check", {}, h("input", { type: "checkbox", name, checked }), label);

/** @param {string} text @param {() => unknown} onclick @param {string} [kind] Classes, such as `.small`. */
export const button = (text, onclick, kind = "") => h(`button${kind}`, { type: "button", onclick }, text);

/**
 * A field that lets a form be sent only after the user has typed a name.
 * @param {string} name
 */
export const confirmation = (name) =>
  field(`Type ${name} to confirm`, "confirmed", {
    required: true,
    autocomplete: "off",
    pattern: name.replace(/[.*+?^${}()|[\]\\]/g, "\\$&"),
  });

/**
 * Opens a dialog with one form. After it was sent, the page is shown again.
 * @param {{refresh: () => Promise<void>}} context @param {string} title @param {Child} fields @param {string} action
 * @param {(fields: Record<string, string>) => Promise<unknown>} send @param {string} [kind]
 */
export function edit(context, title, fields, action, send, kind) {
  const sent = (/** @type {() => void} */ close) => async (/** @type {Record<string, string>} */ values) => {
    await send(values);
    close();
    await context.refresh();
  };
  openDialog(title, (close) => form(fields, action, sent(close), kind));
}
