// Reads the XML of S3 with the browser's parser, and writes that of requests.

type Policy = { createHTML(text: string): string };
declare const trustedTypes: { createPolicy(name: string, policy: Policy): Policy } | undefined;

// The page's Content Security Policy allows this one policy. What it passes is parsed as XML, and never shown.
const unchanged: Policy = { createHTML: (text) => text };
const policy = typeof trustedTypes === "undefined" ? unchanged : trustedTypes.createPolicy("xml", unchanged);

/** The root element, or null if the text is not XML. */
export function parseXml(text: string): Element | null {
  if (!text.trimStart().startsWith("<")) return null;
  const document = new DOMParser().parseFromString(policy.createHTML(text.trimStart()), "application/xml");
  return document.querySelector("parsererror") ? null : document.documentElement;
}

type Parent = Element | null | undefined;

/** The children, or those with one of these names. */
export const all = (parent: Parent, ...names: string[]) =>
  [...(parent?.children ?? [])].filter((child) => !names.length || names.includes(child.localName));

/** The text at the end of a path of names. It is empty if there is no such element. */
export const textAt = (parent: Parent, ...path: string[]) =>
  path.reduce<Parent>((element, name) => all(element, name)[0], parent)?.textContent ?? "";

/** A key of a listing with `encoding-type=url`. XML itself can't carry every character of a key. */
export const keyAt = (parent: Parent, name: string) => decodeURIComponent(textAt(parent, name).replaceAll("+", " "));

/** An element of a request, with text or with elements. It is left out if its content is missing or false. */
export function xml(name: string, content: string | false | null | undefined | (string | false)[]) {
  if (content === null || content === undefined || content === false) return "";
  const inner = Array.isArray(content)
    ? content.filter(Boolean).join("")
    : content.replace(/[<>&\r\n]/g, (char) => `&#${char.charCodeAt(0)};`);
  return `<${name}>${inner}</${name}>`;
}

/** Turns a part of a response into XML again, so that a change keeps what the console does not know. */
export const toXml = (element: Element): string =>
  xml(element.localName, element.children.length ? all(element).map(toXml) : textAt(element));
