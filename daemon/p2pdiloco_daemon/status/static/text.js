// Formats numbers and puts text into the document. Nothing here parses a string as HTML.

// -------------------------------------------------------------------------------------- numbers

export const whole = new Intl.NumberFormat("en");
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
export const NONE = "–";

export const count = (n) => (n === null ? NONE : n < 10000 ? whole.format(Math.round(n)) : compact.format(n));
export const capitalized = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}`;
export const plural = (n, word) => `${count(n)} ${word}${n === 1 ? "" : "s"}`;

export function bytes(n) {
  for (const [unit, size] of [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]]) {
    if (n >= size) return `${(n / size).toFixed(n / size < 10 ? 2 : n / size < 100 ? 1 : 0)} ${unit}`;
  }
  return `${Math.round(n)} B`;
}

export function span(s) {
  if (s === null) return NONE;
  if (s < 0.0995) return `${(s * 1000).toFixed(0)} ms`;
  if (s < 9.95) return `${s.toFixed(s < 1 ? 2 : 1)} s`;
  if (s < 60) return `${Math.floor(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

export const ago = (s) => (s === null ? NONE : s < 1 ? "now" : `${span(Math.floor(s)).replace(/\.0 /, " ")} ago`);

export function share(part, total) {
  if (!total || !part) return "0 %";
  const percent = (100 * part) / total;
  return percent < 0.1 ? "< 0.1 %" : percent > 99.9 && part < total ? "> 99.9 %" : `${percent.toFixed(1)} %`;
}

// ------------------------------------------------------------------------------------- document

export const byId = (id) => document.getElementById(id);

/** An element with text and child elements; a false child is left out. */
export function el(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children.filter((child) => child !== false && child !== null));
  return made;
}

export function withAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

/** Make `old` look like `fresh`, touching only what differs: selection, scroll and focus stay. */
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return undefined;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  return fill(old, [...fresh.childNodes]);
}

export function fill(parent, children) {
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
  children.forEach((child, i) => {
    if (i < parent.childNodes.length) morph(parent.childNodes[i], child);
    else parent.append(child);
  });
}

export function setText(id, text) {
  const element = byId(id);
  if (element.textContent !== text) element.textContent = text;
}

/** A peer's text without control, bidirectional-override and other invisible characters. */
export function clean(text, lengthMax = 60) {
  const visible = String(text).replace(/[\p{Cc}\p{Cf}\p{Co}\p{Cs}\p{Zl}\p{Zp}]/gu, "").trim();
  return visible.length > lengthMax ? `${visible.slice(0, lengthMax)}…` : visible;
}

/** Our own words about tokens, for a run that counts something else. */
export const inUnit = (text, { unit }) => text.replace(/\btoken/g, unit).replace(/\bToken/g, unit[0].toUpperCase() + unit.slice(1));

/** Whether the node has a model but no learner, because it only serves that model to the owner. */
export const onlyServes = ({ learner, fragments }) => learner?.state === "stopped" && fragments.length > 0;

export const shortPeer = (peer) => `…${peer.slice(-8)}`;

/** By peer, the names that the owner has given to invites. Only the bootstrap peer knows them. */
export function inviteNames({ overview }) {
  const named = (overview?.accounts ?? []).filter(({ invite_name: name }) => name && name !== "default");
  return new Map(named.map((account) => [account.peer, clean(account.invite_name)]));
}

/** Returns a function that puts the invites' names before the bare ids in a sentence of the node. */
export function withInviteNames(status) {
  const names = new Map([...inviteNames(status)].map(([peer, name]) => [peer.slice(-8), name]));
  return (text) => text.replace(/(?<![(\w])\w{8}\b/g, (id) => (names.has(id) ? `\u2068${names.get(id)}\u2069 (${id})` : id));
}

/** A member can take any name, so its id stands beside it. */
export function namer(status) {
  const own = status.members.map((m) => [m.peer, m.name === m.peer.slice(-8) ? "" : clean(m.name)]);
  const names = new Map([...own, ...inviteNames(status)]);
  return (peer) => (names.get(peer) ? `\u2068${names.get(peer)}\u2069 (${peer.slice(-8)})` : peer.slice(-8));
}
