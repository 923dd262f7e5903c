// Formatting of names, numbers and times, and small helpers for the DOM.

export const STATES = ["alive", "draining", "suspect", "failed", "left", "unknown"];

/** Return the one of `STATES` under which a member is counted. */
export function stateOf(record) {
  if (record.isOld) return "unknown";
  return record.state === "alive" && record.is_draining ? "draining" : record.state;
}

/** Return the state to show for a member, which is "slow" if it is alive and reports stalls. */
export function looks(record) {
  const state = stateOf(record);
  return state === "alive" && record.stall >= 1 ? "slow" : state;
}

const MARK = { NodeJoined: "alive", NodeRecovered: "alive", NodeReplaced: "alive", NodeSuspected: "suspect",
  NodeFailed: "failed", NodeLeft: "left", PartitionSuspected: "suspect", PartitionDetected: "failed",
  PartitionHealed: "alive", SelfIsolated: "failed", LinkDegraded: "suspect", LocalDegraded: "slow",
  NodeDraining: "draining", ProcessRestarted: "suspect",
  NodeLost: "failed", LoopBlocked: "slow", ContactLost: "failed", ContactRestored: "alive" };
const VERB = { NodeJoined: "joined", NodeRecovered: "is back", NodeReplaced: "was restarted", NodeReaped: "was forgotten",
  NodeSuspected: "is suspected", NodeFailed: "failed", NodeLeft: "left", NodeUpdated: "changed",
  NodeLost: "failed or left", LoopBlocked: "was blocked", NodeDraining: "began to drain",
  ProcessRestarted: "restarted a worker process" };
const TITLE = { PartitionSuspected: "The cluster may be split", PartitionDetected: "The cluster is split",
  PartitionHealed: "The cluster is whole again", SelfIsolated: "This node is cut off", LinkDegraded: "A network path is broken",
  LocalDegraded: "This node's event loop is blocked", WritableChanged: "The state of this side has changed",
  NameConflictDetected: "Two nodes have the same name", EventsDropped: "Some events were skipped",
  WatchBegan: "The dashboard began to watch", ContactLost: "The dashboard lost contact", ContactRestored: "The dashboard has contact again" };

export const markOf = (event) => MARK[event.kind] ?? "news";
export const verbOf = (event) => VERB[event.kind];
export const titleOf = (event) => TITLE[event.kind] ?? event.text;

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const precise = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

export function number(value) {
  if (value == null) return "–";
  return value >= 10 ? whole.format(value) : precise.format(value);
}

export function duration(seconds) {
  if (seconds == null) return "–";
  if (seconds >= 120) return seconds < 7200 ? `${number(seconds / 60)} min` : `${number(seconds / 3600)} h`;
  return seconds < 1 ? `${number(seconds * 1000)} ms` : `${number(seconds)} s`;
}

export function clock(time) {
  return new Date(time * 1000).toLocaleTimeString("en-GB");
}

export function ago(seconds) {
  if (seconds < 60) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 3600) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export const percent = (share) => `${number(100 * share)}%`;
export const counted = (count, word) => `${whole.format(count)} ${word}${count === 1 ? "" : "s"}`;
export const members = (count) => counted(count, "member");

/** Create an element. A child that is a string becomes text, and is never parsed as HTML. */
export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) if (value != null) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

export function glyph(name) {
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("class", `glyph ${name}`);
  svg.setAttribute("aria-hidden", "true");
  const use = document.createElementNS("http://www.w3.org/2000/svg", "use");
  use.setAttribute("href", `#${name}`);
  svg.append(use);
  return svg;
}

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Replace the children of an element. A child that stays is not moved, because moving it would lose a click on it. */
export function arrange(place, children) {
  const wanted = new Set(children);
  for (const child of [...place.children]) if (!wanted.has(child)) child.remove();
  children.forEach((child, at) => {
    if (place.children[at] !== child) place.insertBefore(child, place.children[at] ?? null);
  });
}

export const linkTo = (name) => `#/members/${encodeURIComponent(name)}`;
