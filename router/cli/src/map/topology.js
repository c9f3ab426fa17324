// The topology: one panel per site with its hosts, and a line for each path.
//
// A host's position depends only on its name, its site and whether it is a gateway, so nothing
// moves when its state changes. Lines start at the local host, because its router knows only its
// own paths. For other hosts it knows only which pairs are connected, and which have no direct
// path.

import {
  IDLE,
  codes,
  containers,
  find,
  isBusy,
  isOutOfRotation,
  isOwnSite,
  matches,
  me,
  peers,
  rate,
  severity,
  sortedContainers,
  vips,
  pathText,
} from "./status.js";
import { bytes, compare, count, fill, make, roundTrip } from "./format.js";

// A site with more hosts than this shows only their names and container counts.
const COMPACT_ABOVE = 14;
// With more peers than this, hosts are tiles, and only the path to the selected one is drawn.
const TILES_ABOVE = 40;
// With at most this many peers in a single site, the hosts form a ring of large cards, with all
// their connections.
const RING_UP_TO = 3;
// In pixels, as in page.css.
const SIDEBAR_WIDTH = 320;

const isTiled = () => peers.length > TILES_ABOVE;
const isRing = () => peers.length <= RING_UP_TO && peers.every(isOwnSite);

const mesh = document.getElementById("mesh");
const lines = document.getElementById("lines");
const search = document.getElementById("search");

let arranged = ""; // the key of the current layout
let labels = new Map(); // display names, by peer name

// Renders the current state and highlights the path to the selected host.
export function show(chosen) {
  arrange();
  mesh.querySelectorAll(".peer").forEach(refresh);
  draw(chosen);
}

// A host's short name if that is unique, else its full name. Long names keep their end, where names
// usually differ.
function label(peer, all) {
  const [first] = peer.nickname.split(".");
  const isShared = all.some((other) => other !== peer && other.nickname.split(".")[0] === first);
  const name = peer.isTarget || isShared ? peer.nickname : first;
  return name.length > 22 ? `…${name.slice(-21)}` : name;
}

// Rebuilds the panels if the hosts have changed.
function arrange() {
  const all = peers.toSorted(
    (one, other) => compare(one.nickname, other.nickname) || compare(one.name, other.name),
  );
  const layout = JSON.stringify(
    [me(), ...all].map((peer) => [peer.site, peer.name, peer.nickname, peer.gateway]),
  );
  if (layout === arranged) return;
  arranged = layout;

  const hosts = [me(), ...all];
  labels = new Map(hosts.map((host) => [host.name, label(host, hosts)]));
  const longest = Math.max(...[...labels.values()].map((name) => name.length));
  mesh.style.setProperty("--name", `${longest}ch`);

  const otherSites = new Set(all.filter((peer) => !isOwnSite(peer)).map((peer) => peer.site));
  const sites = [me().site, ...[...otherSites].sort(compare)];
  const members = (site) => all.filter((peer) => peer.site === site);
  mesh.replaceChildren(lines, ...sites.map((site) => panel(site, members(site))));
  fit();
}

function panel(site, members) {
  const isOwn = site === me().site;
  const hosts = isOwn ? [me(), ...members] : members;
  const size = count(hosts.filter((host) => !host.isTarget).length, "host");
  const title = make("h2", "", site, make("small", "", size));
  const section = (names, ...parts) =>
    Object.assign(make("section", `site ${names}`, ...parts), { ariaLabel: `Site ${site}` });
  if (isTiled() || isRing()) {
    const grid = make("div", "grid", ...hosts.map((host) => peerButton(host, "grid")));
    return section(isTiled() ? "tiles" : "ring", title, grid);
  }

  // A gateway does not route through the other gateways of its own site, so they are drawn as
  // ordinary hosts.
  const isOnBorder = (peer) => peer.gateway && !(isOwn && me().gateway);
  const onBorder = members.filter(isOnBorder).map((peer) => peerButton(peer, "middle"));
  const others = members.filter((peer) => !isOnBorder(peer));
  const half = Math.floor(others.length / 2);
  const column = (side, some) =>
    make("div", `column ${side}`, ...some.map((peer) => peerButton(peer, side)));
  const columns = [
    column("left", others.slice(0, half)),
    make("div", "here", ...(isOwn ? [peerButton(me(), "here")] : [])),
    column("right", others.slice(half)),
  ];
  const gateways = onBorder.length ? [make("div", "gateways", ...onBorder)] : [];
  const parts = isOwn ? [title, ...columns, ...gateways] : [...gateways, title, ...columns];
  return section(
    `${isOwn ? "own" : ""} ${others.length > COMPACT_ABOVE ? "compact" : ""}`,
    ...parts,
  );
}

function peerButton(peer, side) {
  const button = make(
    "button",
    "peer",
    ...["mark", "name", "state", "boxes"].map((part) => make("span", part)),
  );
  button.type = "button";
  button.dataset.name = peer.name;
  button.dataset.side = side;
  button.title = peer.nickname;
  return button;
}

// Lays out sites side by side if there is room, and stacks the sidebar on top if the map needs the
// full width.
export function fit() {
  const sites = Math.max(1, mesh.querySelectorAll(".site:not(.own, .tiles)").length);
  const mapWidth = Math.max(560, 310 * Math.min(sites, 4));
  document.body.classList.toggle("stacked", innerWidth < SIDEBAR_WIDTH + mapWidth);
  const columns = Math.max(1, Math.floor(mesh.clientWidth / 300));
  mesh.style.setProperty("--sites", Math.min(sites, columns));
}

// The phrases below a host's name: its problems, path, RTT, rate and VIPs.
function stateParts(name) {
  const peer = find(name);
  const parts = [];
  if (peer) {
    parts.push(...codes(peer));
    // The lines show the gateways on the path to another site.
    parts.push(!isOwnSite(peer) && peer.datapath ? peer.datapath : pathText(peer));
    if (peer.datapath && peer.rtt_us) parts.push(roundTrip(peer.rtt_us));
  } else {
    parts.push("this host");
  }
  if (isBusy(name)) parts.push(`${bytes(rate(name))}/s${peer ? "" : " over fastpath"}`);

  const [vip, ...more] = new Set(vips(name).map(([address]) => address));
  if (vip) parts.push(more.length ? `VIP ${vip} +${more.length}` : `VIP ${vip}`);
  return parts;
}

// Updates a host's button with its current state.
function refresh(button) {
  const [mark, name, words, boxes] = button.children;
  const peer = find(button.dataset.name);
  const parts = stateParts(button.dataset.name);
  const all = containers(button.dataset.name);

  button.className = `peer ${peer ? severity(peer) : "local"}`;
  const wanted = search.value.trim().toLowerCase();
  button.classList.toggle("dimmed", wanted !== "" && !matches(peer ?? me(), wanted));
  mark.className = `mark ${peer ? (peer.datapath ?? "none") : "self"}`;
  fill(name, labels.get(button.dataset.name));
  // Where room is short, the text wraps, but not inside a figure such as "0.4 ms".
  fill(words, parts.join("\u00a0· ").replace(/(?<=\d) (?=ms|.?B\/s)|(?<=VIP) /g, "\u00a0"));
  const isCompact = button.closest(".compact, .tiles");
  // How many containers the card lists: fewer where more cards share the screen.
  const limit = isRing() ? 24 : peer && peers.length > 8 ? 3 : 12;
  fill(boxes, ...containerBoxes(button.dataset.name, isCompact, limit));
  button.setAttribute(
    "aria-label",
    `${button.title}: ${parts.join(", ")}, ${count(all.length, "container")}`,
  );
}

// The container count in a compact site; otherwise the first few containers, by name or address.
function containerBoxes(name, isCompact, most) {
  const all = isCompact ? containers(name) : sortedContainers(name);
  if (isCompact) return all.length ? [make("span", "box", String(all.length))] : [];
  const first = all.slice(0, all.length > most ? most - 1 : most);
  const rest = all.length - first.length;
  const shown = first.map((container) =>
    make(
      "span",
      isOutOfRotation(container) ? "box idle" : "box",
      isRing() ? container : container.split(" ")[0],
    ),
  );
  return rest ? [...shown, make("span", "", `+${rest}`)] : shown;
}

// Draws the lines.
export function draw(chosen) {
  const buttons = new Map(
    [...mesh.querySelectorAll(".peer")].map((button) => [button.dataset.name, button]),
  );
  // A path that stays keeps its element.
  const old = new Map([...lines.children].map((path) => [path.id, path]));
  // SVG paints later elements on top: the selected path, above broken paths, above the rest.
  const order = (segment) =>
    segment.names.has(chosen) ? 3 : ["apart", "none"].indexOf(segment.kind) + 1;
  const visible = segments().filter(
    ({ from, to, names }) =>
      buttons.has(from) && buttons.has(to) && (!isTiled() || names.has(chosen)),
  );
  mesh.classList.toggle("chosen", chosen !== me().name);
  visible.sort((one, other) => order(one) - order(other));

  const paths = visible.map(({ id, from, to, kind, names }) => {
    const path = old.get(id) ?? document.createElementNS(lines.namespaceURI, "path");
    // Traffic in multiples of the idle rate. Each factor of ten widens the line by a pixel.
    const busy = [...names].reduce((sum, name) => sum + rate(name), 0) / IDLE;
    path.id = id;
    path.setAttribute("class", names.has(chosen) ? `${kind} on` : kind);
    // Sleeve's line to a relay runs beside the relay's own line.
    const isSecond = kind === "sleeve" && from === me().name && find(to).datapath !== "sleeve";
    path.setAttribute("d", curve(buttons.get(from), buttons.get(to), isSecond ? 6 : 0));
    const showsTraffic = !["apart", "session"].includes(kind) && busy >= 1;
    path.style.strokeWidth = `${1.6 + (showsTraffic ? Math.log10(busy) : 0)}px`;
    return path;
  });
  lines.replaceChildren(...paths);
}

// The segments of all paths, each with the hosts whose traffic uses it. A segment's kind is a
// datapath, "none", "session" for two connected peers, or "apart" for two without a direct path.
function segments() {
  const found = new Map();
  const segment = (from, to, kind) => {
    const id = `${kind} ${from} ${to}`;
    if (!found.has(id)) found.set(id, { id, from, to, kind, names: new Set() });
    return found.get(id).names;
  };
  for (const peer of peers) {
    const stops = [me().name, ...peer.path, peer.name];
    const isNear = isOwnSite(peer) || (peer.gateway && me().gateway);
    if (peer.datapath) {
      for (let hop = 1; hop < stops.length; hop++) {
        segment(stops[hop - 1], stops[hop], peer.datapath).add(peer.name);
      }
    } else if (isNear) {
      segment(me().name, peer.name, "none").add(peer.name);
    }
    for (const other of isRing() ? peer.links.filter(find) : []) {
      const isApart = peer.relayed.includes(other) || find(other).relayed.includes(peer.name);
      const [from, to] = [peer.name, other].sort();
      if (!isApart) segment(from, to, "session").add(peer.name).add(other);
    }
    for (const other of peer.relayed.filter((name) => name !== me().name)) {
      const [from, to] = [peer.name, other].sort();
      segment(from, to, "apart").add(peer.name).add(other);
    }
  }
  return [...found.values()];
}

// An element's bounding box, relative to the map.
function box(element) {
  const { left: x, top: y } = mesh.getBoundingClientRect();
  const { left, right, top, bottom } = element.getBoundingClientRect();
  return {
    left: left - x,
    right: right - x,
    top: top - y,
    bottom: bottom - y,
    x: (left + right) / 2 - x,
    y: (top + bottom) / 2 - y,
  };
}

// The point and direction at which a line to `other` leaves `button`.
function end(button, other) {
  const own = box(button);
  const there = box(other);
  const { side } = button.dataset;
  const isInColumn =
    ["left", "right"].includes(other.dataset.side) &&
    button.closest(".site") === other.closest(".site");
  // On a phone, the columns are below the local host.
  const isBeside = isInColumn && (there.right < own.left || there.left > own.right);
  // Compact hosts have no border, so the line ends at their marker.
  const border = button.closest(".compact") ? box(button.firstChild) : own;

  if (side === "left") return { x: border.right, y: own.y, dx: 1, dy: 0 };
  if (side === "right") return { x: border.left, y: own.y, dx: -1, dy: 0 };
  if (side === "here" && isBeside) {
    return other.dataset.side === "left"
      ? { x: own.left, y: own.y, dx: -1, dy: 0 }
      : { x: own.right, y: own.y, dx: 1, dy: 0 };
  }
  return there.y > own.y
    ? { x: own.x, y: own.bottom, dx: 0, dy: 1 }
    : { x: own.x, y: own.top, dx: 0, dy: -1 };
}

// The SVG path between two buttons, shifted by `offset` pixels.
function curve(from, to, offset) {
  if (from.dataset.side === "grid") {
    const centres = [from, to].map((button) => box(isTiled() ? button.firstChild : button));
    return `M${centres.map(({ x, y }) => `${x + offset} ${y - offset}`).join("L")}`;
  }
  const [start, stop] = [end(from, to), end(to, from)].map((point) => ({
    ...point,
    y: point.y + offset,
  }));
  const site = from.closest(".site");
  let path = `M${start.x} ${start.y}`;
  if (start.dy && stop.dx && from.dataset.side === "here") {
    // On a phone, each path has its own lane in the gap between the columns. The nearest host has
    // the outer one.
    const column = [...to.parentNode.children];
    const middle = box(site).x;
    const x =
      middle - stop.dx * (4 + (20 * (column.length - column.indexOf(to))) / (column.length + 1));
    return `M${x} ${start.y}V${stop.y - 8}Q${x} ${stop.y} ${stop.x} ${stop.y}`;
  }
  if (start.dy && stop.dx) {
    // From a gateway to the gap between the columns, along the gap, then sideways.
    const { x } = box(to.closest(".site").querySelector(".here"));
    const y = start.y + 18 * start.dy;
    path += `C${start.x} ${y} ${x} ${start.y} ${x} ${y}`;
    return `${path}C${x} ${y + 0.9 * (stop.y - y)} ${x} ${stop.y} ${stop.x} ${stop.y}`;
  }
  if (from.dataset.side === "here" && site !== to.closest(".site")) {
    start.y = box(site).bottom; // down to the site's border, then on to the other site
    path += `V${start.y}`;
  }

  const width = Math.abs(stop.x - start.x);
  const height = Math.abs(stop.y - start.y);
  // The distance of the control points. Two hosts in one column are joined by a shallow arc.
  const pull = start.dx && start.dx === stop.dx ? 16 + height / 4 : (start.dx ? width : height) / 2;
  const [leave, arrive] = [start, stop].map(
    ({ x, y, dx, dy }) => `${x + pull * dx} ${y + pull * dy}`,
  );
  return `${path}C${leave} ${arrive} ${stop.x} ${stop.y}`;
}
