// The router's latest status, and the values derived from it for each peer.

import { compare, count, duration, list, make, perSecond, roundTrip } from "./format.js";

// Rates below these, in bytes per second per peer, are only router overhead. Fastpath probes are
// large packets.
export const IDLE = 2000;
const IDLE_FASTPATH = 8000;

export let status = null;
// Fastpath counters, summed over all peers. The kernel has no per-peer counters.
export let fastpath = null;
// Every other host, and every target that has not responded yet.
export let peers = [];

let known = new Map(); // `peers`, by name
let containersByPeer = {};
// Totals and rates are `[sent, received]`, by peer name. The local name holds those of fastpath.
let counted = { time: 0, bytes: new Map() };
let rates = new Map();

export const me = () => status.peer;
export const find = (name) => known.get(name);
export const isOwnSite = (peer) => peer.site === me().site;
export const nickname = (name) => (name === me().name ? me() : find(name))?.nickname ?? name;

export function rate(name) {
  const [sent, received] = rates.get(name) ?? [0, 0];
  return sent + received;
}

export const isBusy = (name) =>
  rate(name) > (name === me().name ? IDLE_FASTPATH * peers.length : IDLE);
export const containers = (name) => containersByPeer[name] ?? [];
// Whether a container gets no new clients. Its text then ends with the reason in parentheses
// (`containers` in server.rs).
export const isOutOfRotation = (container) => container.endsWith(")");
export const sortedContainers = (name) =>
  containers(name).toSorted(
    (one, other) => isOutOfRotation(other) - isOutOfRotation(one) || compare(one, other),
  );
export const codes = (host) =>
  (host === me() ? status.problems : host.problems).map((problem) => problem.code);
export const matches = (host, text) =>
  [host.nickname, ...codes(host), ...containers(host.name)].some((words) =>
    words.toLowerCase().includes(text),
  );

// The VIPs that a host owns, each with a description of its use.
export function vips(name) {
  const isOwned = (vip) => vip.peer === name;
  const label = (vip) => vip.fixed_host ?? vip.address;
  const published = status.published.filter(isOwned).map((vip) => [label(vip), serviceText(vip)]);
  const egress = status.egress
    .filter(isOwned)
    .map((vip) => [label(vip), `${vip.name} as ${label(vip)}`]);
  return [...published, ...egress];
}

function serviceText(line) {
  const { address, fixed_host, port, last_port, protocol, to, out_of_rotation: idle } = line;
  const host = fixed_host ?? (address.includes(":") ? `[${address}]` : address);
  const ports = last_port ? `${port}-${last_port}` : port;
  const suffix = protocol === "tcp" ? "" : `/${protocol}`;
  const note = idle.length ? `, ${count(idle.length, "backend")} out of rotation` : "";
  return `${host}:${ports}${suffix} → ${to}${note}`;
}

const vipRow = (name) => ["VIPs", vips(name).length && list(vips(name).map(([, words]) => words))];

// Stores a response from the server.
export function take(answer) {
  ({ status, fastpath } = answer);
  // Dialled addresses without a peer are shown as hosts. The state "failed" is left out, because it
  // means that the address is this router's own.
  const targets = status.connections.filter(
    (one) => !one.peer && one.error && one.state !== "failed",
  );
  peers = [
    ...status.peers,
    ...targets.map(({ address, error }) => ({
      name: address,
      nickname: address,
      site: me().site,
      isTarget: true,
      reason: error,
      path: [],
      relayed: [],
      links: [],
      problems: [],
    })),
  ];
  known = new Map(peers.map((peer) => [peer.name, peer]));
  containersByPeer = answer.containers;
  measure();
}

// Computes rates from the counters of this response and the previous one.
function measure() {
  const before = counted;
  const bytes = new Map(peers.map((peer) => [peer.name, [peer.sent_bytes, peer.received_bytes]]));
  bytes.set(me().name, [fastpath?.sent_bytes, fastpath?.received_bytes]);
  counted = { time: performance.now(), bytes };
  const seconds = (counted.time - before.time) / 1000;
  // A counter is missing for a new peer, and goes back when the router restarts. Both give 0.
  const speed = (now, then) => Math.max(0, (now - then) / seconds || 0);
  rates = new Map();
  for (const [name, [sent, received]] of bytes) {
    const [sentBefore, receivedBefore] = before.bytes.get(name) ?? [];
    rates.set(name, [speed(sent, sentBefore), speed(received, receivedBefore)]);
  }
}

// Total bytes and current rates in both directions; null if there was no traffic or there are no
// counters.
export function traffic(name) {
  const [sent, received] = counted.bytes.get(name) ?? [];
  if (!sent && !received) return null;
  const [up, down] = rates.get(name);
  return list([perSecond("↑", sent, up), perSecond("↓", received, down)]);
}

// The severity of a peer's worst problem.
export function severity(peer) {
  const found = status.problems
    .filter((problem) => problem.peers?.includes(peer.name))
    .concat(peer.problems)
    .map((problem) => problem.severity);
  if (peer.isTarget || found.includes("error")) return "error";
  return found.includes("warning") ? "warning" : "";
}

// The codes that peers report, each with its hosts.
export function problemsOfPeers() {
  const found = new Map();
  for (const peer of status.peers) {
    for (const problem of peer.problems) {
      const key = `${problem.severity} ${problem.code}`;
      if (!found.has(key)) found.set(key, { ...problem, hosts: [] });
      found.get(key).hosts.push(peer.nickname);
    }
  }
  return [...found.values()].map(({ code, severity, hosts }) => {
    const more = hosts.length > 3 ? ` and ${hosts.length - 3} more` : "";
    const message = `${code} on ${hosts.sort(compare).slice(0, 3).join(", ")}${more}`;
    return {
      code: "",
      severity,
      message,
      remedy: { text: "run `weft status` there", commands: [] },
    };
  });
}

// Describes the path to a peer.
export function pathText(peer) {
  if (peer.isTarget) return "no response";
  if (!peer.datapath) return peer.reachable ? "no working datapath" : "unreachable";
  return peer.path.length
    ? `${peer.datapath} via ${peer.path.map(nickname).join(", ")}`
    : peer.datapath;
}

// The severity and the headline, worded as in `weft status`.
export function verdict() {
  const [kind, text] = ownVerdict();
  const failing = status.peers.filter((peer) =>
    peer.problems.some((problem) => problem.severity === "error"),
  ).length;
  if (!failing) return [kind, text];
  const conjunction = kind === "error" ? "and" : "but";
  const verb = failing === 1 ? "has" : "have";
  return ["error", `${text}, ${conjunction} ${count(failing, "peer")} ${verb} problems`];
}

function ownVerdict() {
  const errors = status.problems.filter((problem) => problem.severity === "error").length;
  const warnings = status.problems.length - errors;
  const found = [errors && count(errors, "problem"), warnings && count(warnings, "warning")]
    .filter(Boolean)
    .join(" and ");
  if (errors) return ["error", `${me().nickname} has ${found}`];
  return warnings
    ? ["warning", `${me().nickname} is healthy, with ${found}`]
    : ["works", `${me().nickname} is healthy`];
}

// The numbers of peers and containers.
export function summary() {
  const all = status.peers.length;
  if (all === 0 && peers.length) return "No peer has responded yet.";
  if (all === 0) return "No other peers. Add one with `weft peer add HOST`.";
  const reached = status.peers.filter((peer) => peer.reachable).length;
  const text =
    reached === all
      ? `${count(all, "peer")} reachable`
      : `${reached} of ${count(all, "peer")} reachable`;
  return `${text}, ${count(status.attachments.length, "container")} attached`;
}

// The detail rows of a peer, as name-value pairs. Rows without a value are not shown.
export function about(peer) {
  const isGone = !peer.reachable && peer.last_contact_ms != null;
  return [
    ["Problems", peer.problems.length && list(codes(peer))],
    ["Datapath", pathText(peer)],
    ["Reason", peer.reason],
    ["RTT", peer.rtt_us && roundTrip(peer.rtt_us)],
    ["Loss", peer.loss && `${Math.round(peer.loss * 100)} %`],
    ["MTU", peer.mtu],
    ["Traffic", traffic(peer.name)],
    ["Last contact", isGone && `${duration(peer.last_contact_ms / 1000)} ago`],
    ["No direct path to", peer.relayed.length && list(peer.relayed.map(nickname))],
    ["Containers", peer.isTarget ? null : list(sortedContainers(peer.name))],
    vipRow(peer.name),
  ];
}

// The detail rows of the local host.
export function aboutMe() {
  const attached = status.attachments.map(({ id, netns, names, pod, addresses: own, state }) => {
    const name = pod
      ? `${pod.namespace}/${pod.name}`
      : (names[0] ?? (netns.split("/").pop() || id));
    const addresses = own.map((address) => address.split("/")[0]).join(" ");
    return state === "ok" ? `${name} ${addresses}` : `${name} ${addresses}: ${state}`;
  });
  return [
    ["Containers", list(attached)],
    vipRow(me().name),
    ["Host address", status.peer.bridge_addresses.join(" ")],
    [
      "Addresses",
      status.ipam.range && `${status.ipam.used} allocated on this host from ${status.ipam.range}`,
    ],
    ["Fastpath", traffic(me().name)],
    ["Version", make("span", "", status.version)],
  ];
}
