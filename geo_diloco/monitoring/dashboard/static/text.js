// Format values and build DOM nodes. Strings come from other peers, so they only ever become text nodes.

export const NONE = "–";
export const byId = (id) => document.getElementById(id);

const formatter = (options) => {
  const { format } = new Intl.NumberFormat("en", options);
  return (value) => (Number.isFinite(value) ? format(value) : NONE);
};
export const integer = formatter({ maximumFractionDigits: 0 });
export const compact = formatter({ notation: "compact", maximumSignificantDigits: 3 });
export const decimal = formatter({ minimumFractionDigits: 3, maximumFractionDigits: 3 });
export const significant = formatter({ maximumSignificantDigits: 4 });
export const unitOf = (status) => (status.is_script_run ? "Samples" : "Tokens");
export const percent = formatter({ style: "percent", maximumFractionDigits: 1 });
export const { compare: compareNames } = new Intl.Collator(undefined, { numeric: true });
export const shortId = (id) => id.slice(0, 8);
export const machineId = (peer, machines) => shortId(Object.hasOwn(machines, peer) ? machines[peer] : peer);
export const sentence = (text) => text && text[0].toUpperCase() + text.slice(1).replace(/\.?$/, ".");

export function duration(seconds) {
  const minutes = Math.round(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (hours < 1) return `${minutes} min`;
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${integer(Math.floor(hours / 24))} d ${hours % 24} h`;
}

export function bitRate(bytesPerSecond) {
  if (!bytesPerSecond) return NONE;
  const bits = bytesPerSecond * 8;
  const [size, unit] = bits >= 1e9 ? [1e9, "G"] : bits >= 1e6 ? [1e6, "M"] : [1e3, "k"];
  return `${compact(bits / size)} ${unit}bit/s`;
}

// Control characters could reorder or hide the text around a name.
export const plain = (text) => text.replace(/[\p{Cc}\p{Bidi_Control}]/gu, "");

export function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.map((child) => (typeof child === "string" ? plain(child) : child)));
  return node;
}

export const note = (text) => element("p", { class: "note" }, text);
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));

// Update only the nodes that differ, so that selections survive and screen readers do not repeat themselves.
export function fill(id, ...children) {
  patch(byId(id), element("div", {}, ...children));
}

function patch(target, wanted) {
  const nodes = [...wanted.childNodes];
  if (nodes.length !== target.childNodes.length) return target.replaceChildren(...nodes);
  nodes.forEach((node, index) => {
    const old = target.childNodes[index];
    if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else old.replaceWith(node);
  });
}
