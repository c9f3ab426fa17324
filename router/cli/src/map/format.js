// Number formatting that matches `weft status`, and DOM helpers.

export const { compare } = new Intl.Collator("en", { numeric: true });

export const count = (number, what) => `${number} ${what}${number === 1 ? "" : "s"}`;

export function bytes(number) {
  let unit = "B";
  for (const next of ["kB", "MB", "GB", "TB", "PB"]) {
    if (number < 1000) break;
    number /= 1000;
    unit = next;
  }
  if (unit !== "B" && number < 10) return `${(Math.floor(number * 10) / 10).toFixed(1)} ${unit}`;
  return `${Math.floor(number)} ${unit}`;
}

export const perSecond = (arrow, total, now) => `${arrow} ${bytes(total)}, now ${bytes(now)}/s`;

export function roundTrip(microseconds) {
  const decimals = microseconds < 1000 ? 2 : microseconds < 10000 ? 1 : 0;
  return `${(microseconds / 1000).toFixed(decimals)} ms`;
}

export function duration(seconds) {
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

// Creates an element with these class names. Strings become text nodes, and are never parsed.
export function make(tag, names = "", ...children) {
  const element = document.createElement(tag);
  element.className = names;
  element.append(...children);
  return element;
}

export const list = (lines) =>
  lines.length ? make("ul", "", ...lines.map((line) => make("li", "", line))) : "none";

// Renders text in backticks as <code>.
export function sentence(text) {
  return text.split("`").map((part, index) => (index % 2 ? make("code", "", part) : part));
}

// Quotes a command for a POSIX shell, as `weft status` does.
export const shellWords = (argv) =>
  argv
    .map((word) => (/^[\w./:=,@%+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`))
    .join(" ");

// Updates an element's children in place. Unchanged nodes are kept, so that a text selection
// survives a refresh.
export function fill(element, ...children) {
  children.forEach((child, index) => {
    const old = element.childNodes[index];
    const now = typeof child === "string" ? new Text(child) : child;
    if (!old) {
      element.append(now);
    } else if (old.nodeName === now.nodeName && now instanceof HTMLElement) {
      if (old.className !== now.className) old.className = now.className;
      fill(old, ...now.childNodes);
    } else if (!old.isEqualNode(now)) {
      old.replaceWith(now);
    }
  });
  while (element.childNodes.length > children.length) element.lastChild.remove();
}
