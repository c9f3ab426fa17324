// Polls the status every second and renders it: problems and host details on the left, the topology
// on the right.

import { draw, fit, show } from "./topology.js";
import {
  about,
  aboutMe,
  find,
  me,
  problemsOfPeers,
  status,
  summary,
  take,
  verdict,
} from "./status.js";
import { fill, make, sentence, shellWords } from "./format.js";

const INTERVAL = 1000;

const element = (id) => document.getElementById(id);
const mesh = element("mesh");

let clicked = null; // the selected host
let pointed = null; // the host under the pointer

// The host whose details are shown; the local host unless another is selected.
const chosen = () => find(pointed ?? clicked)?.name ?? me().name;

// Sets the headline and its severity. Screen readers announce changes to it.
function headline(kind, title, text) {
  document.body.dataset.verdict = kind;
  document.title = `${{ error: "✕ ", warning: "! " }[kind] ?? ""}${title}`;
  fill(element("verdict"), title);
  fill(element("summary"), ...sentence(text));
}

// Errors come first. Among them the router's order is kept, because it lists causes first.
function problems(all) {
  all.sort((one, other) => (other.severity === "error") - (one.severity === "error"));
  fill(element("problems"), ...all.map(problemItem));
}

function problemItem({ code, severity, message, remedy }) {
  const title = make("b", "", ...sentence(message));
  const colon = remedy.commands.length ? ":" : "";
  const advice = make("p", "", ...sentence(`→ ${remedy.text}${colon}`));
  const lines = remedy.commands.map(({ argv }) => make("code", "command", shellWords(argv)));
  const commands = make("div", "commands", ...lines);
  return make("li", severity, title, advice, commands, make("small", "", code));
}

function details() {
  const peer = find(chosen());
  const host = peer ?? me();
  const kind = [peer ? "" : "this host", host.site, host.gateway ? "gateway" : ""]
    .filter(Boolean)
    .join(", ");
  const rows = (peer ? about(peer) : aboutMe()).filter(([, value]) => value);
  const table = rows.flatMap(([name, value]) => [make("dt", "", name), make("dd", "", value)]);
  const title = make("h2", "", `${host.nickname} `, make("small", "", kind));
  fill(element("details"), title, make("dl", "", ...table));
  for (const button of mesh.querySelectorAll(".peer")) {
    button.setAttribute("aria-pressed", button.dataset.name === clicked);
  }
}

async function poll() {
  const start = performance.now();
  const response = await fetch("status").catch(() => null);
  const answer = await (response?.ok ? response.json() : response?.text())?.catch(() => null);
  document.body.classList.toggle("stale", !response?.ok || !answer);
  if (!response) {
    headline(
      "error",
      "weft map is not responding",
      "If it has exited, run it again and open the new URL. Showing the last known state.",
    );
    problems([]);
  } else if (!response.ok || !answer) {
    headline(
      "error",
      "The router is not responding",
      `${answer || "Unknown error"}. Showing the last known state.`,
    );
    problems([]);
  } else {
    take(answer);
    headline(...verdict(), summary());
    problems([...status.problems, ...problemsOfPeers()]);
    show(chosen());
    details();
  }
  // The status of a large cluster takes longer, and must not keep the router busy. So the pause is
  // ten times as long as the poll took, between 1 and 10 seconds.
  const elapsed = performance.now() - start;
  setTimeout(poll, Math.max(INTERVAL, 10 * Math.min(INTERVAL, elapsed)));
}

function choose(click, point) {
  if (!status || (click === clicked && point === pointed)) return;
  clicked = click;
  pointed = point;
  details();
  draw(chosen());
}

const named = (event) => event.target.closest(".peer")?.dataset.name ?? null;
mesh.addEventListener("click", (event) =>
  choose(named(event) === clicked ? null : named(event), pointed),
);
mesh.addEventListener("pointerover", (event) => choose(clicked, named(event)));
mesh.addEventListener("pointerleave", () => choose(clicked, null));
addEventListener("keydown", (event) => {
  if (event.key === "Escape") choose(null, null);
});
element("search").addEventListener("input", () => {
  if (status) show(chosen());
});
addEventListener("resize", fit);
new ResizeObserver(() => {
  if (status) draw(chosen());
}).observe(mesh);
poll();
