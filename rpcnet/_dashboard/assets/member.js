// The page of one member: what the cluster knows of it, and what it says of itself.

import { Charts } from "./charts.js";
import { ask } from "./feed.js";
import { VITALS } from "./store.js";
import { Timeline } from "./timeline.js";
import { ago, counted, duration, glyph, looks, make, number, setText } from "./words.js";

const INTERVAL = 2000;
const OK = 0; // the numbers of two statuses
const CANCELLED = 1;
const SAYS = {
  alive: "It answers.",
  slow: "It answers, but its event loop is often blocked, so calls prefer other nodes.",
  draining: "It finishes its running calls, and rejects new ones.",
  suspect: "It did not answer. If it stays silent, it soon counts as failed.",
  failed: "It stopped answering, and gets no calls.",
  left: "It has left the cluster.",
  unknown: "The dashboard cannot read the members at the moment.",
};

export class MemberPage {
  constructor(place, store) {
    Object.assign(this, { place, store });
  }

  open(name) {
    this.close();
    this.name = name;
    this.look = null;
    this.title = make("h1", { tabindex: "-1" });
    this.state = make("p", { id: "state" });
    this.facts = make("dl", { class: "facts" });
    this.charts = make("div", { class: "charts" });
    this.list = make("ol", { id: "member-events" });
    this.counters = make("div", { class: "counters" }, make("p", { class: "note" }, "Loading."));
    const part = (title, ...content) => make("section", {}, make("h2", {}, title), ...content);
    this.processes = make("dl", { class: "facts", id: "member-processes" });
    this.processPart = part("Worker processes", this.processes);
    this.processPart.hidden = true;
    const parts = [part("Calls", this.charts), part("Events", this.list), part("Counters", this.counters)];
    this.details = make("div", {}, this.facts, this.processPart, ...parts);
    this.place.replaceChildren(
      make("a", { href: "#/", class: "back" }, "← Overview"),
      make("section", { class: "verdict" }, this.title, this.state),
      this.details,
    );
    this.plots = new Charts(this.charts);
    this.timeline = new Timeline(this.list, this.store);
    this.timer = setInterval(() => this.ask(), INTERVAL);
    this.update();
    this.ask();
    this.title.focus({ preventScroll: true });
    scrollTo(0, 0);
  }

  close() {
    clearInterval(this.timer);
    this.name = null;
  }

  update() {
    const member = this.store.byName(this.name);
    setText(this.title, this.name);
    this.details.hidden = !member;
    if (!member) {
      setText(this.state, this.store.readAt ? "No such member is known. It may have left, and been forgotten." : "Waiting for the members.");
      return;
    }
    const { record, vitals, history } = member;
    const look = looks(record);
    if (this.look !== look || !this.state.firstElementChild) {
      this.look = look;
      this.state.replaceChildren(glyph(look), make("b", {}, look), ` ${SAYS[look]}`);
    }
    this.fill({
      Address: record.address,
      Since: record.isOld ? "–" : `${ago(this.store.now() - record.since)} ago`,
      "Round trip": duration(vitals[VITALS.rtt]),
      "Calls in progress": number(vitals[VITALS.load]),
      "Suspicion level (phi)": vitals[VITALS.phi]?.toFixed(1) ?? "–",
      Services: record.services.join(", ") || "none",
      Tags: Object.entries(record.tags).map((pair) => pair.join("=")).join(", ") || "none",
    });
    this.plots.show(history, this.store.events.filter((event) => event.node === record.id), this.store.now());
    this.timeline.update(record.id);
  }

  fill(facts) {
    if (!this.facts.childElementCount)
      this.facts.append(...Object.keys(facts).map((name) => make("div", {}, make("dt", {}, name), make("dd"))));
    Object.values(facts).forEach((text, at) => setText(this.facts.children[at].lastChild, text));
  }

  async ask() {
    const { name } = this;
    const member = this.store.byName(name);
    if (!member || document.hidden) return;
    const response = await ask(`api/members/${member.record.id}`).catch(() => null);
    const report = (await response?.json().catch(() => null)) ?? { error: "the dashboard cannot be reached" };
    if (name !== this.name) return;
    const { processes = [], ...statistics } = report.statistics ?? {};
    this.processPart.hidden = !processes.length;
    list(this.processes, processes.map(processRow));
    if (report.error) this.counters.replaceChildren(make("p", { class: "note" }, `It does not answer: ${report.error}`));
    else this.count({ about: { version: report.version, python: report.python, draining: report.draining }, ...inWords(statistics) });
  }

  /** Show all counters by group. */
  count(statistics) {
    const loose = Object.entries(statistics).filter(([, value]) => !isGroup(value));
    const groups = Object.entries(statistics).filter(([, value]) => isGroup(value) && Object.keys(value).length);
    const all = [...groups, ["node", Object.fromEntries(loose)]];
    const titles = all.map(([name]) => name.replaceAll("_", " "));
    const shown = [...this.counters.querySelectorAll("h3")].map((title) => title.textContent);
    if (shown.join() !== titles.join())
      this.counters.replaceChildren(...titles.map((title) => make("section", {}, make("h3", {}, title), make("dl"))));
    all.forEach(([, group], at) => list(this.counters.children[at].lastChild, flat(group)));
  }
}

const mapValues = (group, change) => Object.fromEntries(Object.entries(group ?? {}).map(([name, value]) => [name, change(value)]));

/** Return the statistics, with words in place of the values that cannot be read as they are. */
function inWords(statistics) {
  const [blocker, seconds] = statistics.blocked_by ?? [];
  return {
    ...statistics,
    served: mapValues(statistics.served, servedLine),
    method_slots: mapValues(statistics.method_slots, ([running, slots]) => `${running} of ${slots} in use`),
    blocked_by: blocker && `${blocker} for ${duration(seconds)}`,
  };
}

/** Summarize the finished calls of a method. Cancelling is how a caller ends a stream, so it is no failure. */
function servedLine({ statuses, seconds }) {
  const calls = Object.values(statuses).reduce((sum, count) => sum + count, 0);
  const cancelled = statuses[CANCELLED] ?? 0;
  const failed = calls - cancelled - (statuses[OK] ?? 0);
  const parts = [counted(calls, "finished call"), `mean ${duration(seconds / calls)}`];
  if (cancelled) parts.push(`${textOf(cancelled)} cancelled`);
  if (failed) parts.push(`${textOf(failed)} failed`);
  return parts.join(", ");
}

function processRow({ pool, index, pid, state, calls, restarts }) {
  return [`${pool} ${index}`, `${state}${pid ? `, pid ${pid}` : ""}, ${counted(calls, "call")} in progress, ${counted(restarts, "restart")}`];
}

const isGroup = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

/** Return the rows of a group. Their names stay as they are, because many are the names of services and methods. */
function flat(group, prefix = "") {
  return Object.entries(group).flatMap(([name, value]) => (isGroup(value) ? flat(value, `${prefix}${name} · `) : [[prefix + name, value]]));
}

function list(place, rows) {
  const names = rows.map(([name]) => name).join();
  if (place.dataset.names !== names) {
    place.replaceChildren(...rows.map(([name]) => make("div", {}, make("dt", {}, name), make("dd"))));
    place.dataset.names = names;
  }
  rows.forEach(([, value], at) => setText(place.children[at].lastChild, textOf(value)));
}

function textOf(value) {
  if (value == null) return "none";
  if (Array.isArray(value)) return value.map(textOf).join(value.some(Array.isArray) ? "; " : ", ") || "none";
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value === "number") return Number.isInteger(value) ? value.toLocaleString("en") : number(value);
  return String(value);
}
