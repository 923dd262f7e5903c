// The page of one member: what the cluster knows of it, and what it says of itself.

import { Charts } from "./charts.js";
import { ask } from "./feed.js";
import { VITALS } from "./store.js";
import { Timeline } from "./timeline.js";
import { ago, counted, duration, glyph, looks, make, number, setText } from "./words.js";

const INTERVAL = 2000;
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
    else this.count({ about: { version: report.version, python: report.python, draining: report.draining }, ...statistics, served: served(statistics.served) });
  }

  /** Show all counters by group; a group that was opened stays open. */
  count(statistics) {
    const loose = Object.entries(statistics).filter(([, value]) => !isGroup(value));
    const groups = Object.entries(statistics).filter(([, value]) => isGroup(value) && Object.keys(value).length);
    const all = [...groups, ["node", Object.fromEntries(loose)]];
    if (this.counters.children.length !== all.length || !this.counters.querySelector("dl"))
      this.counters.replaceChildren(...all.map(([name]) => make("section", {}, make("h3", {}, wordsOf(name)), make("dl"))));
    all.forEach(([, group], at) => list(this.counters.children[at].lastChild, flat(group)));
  }
}

/** Summarize the calls of each method in one line. */
function served(methods = {}) {
  return Object.fromEntries(Object.entries(methods).map(([name, { statuses, seconds }]) => {
    const calls = Object.values(statuses).reduce((sum, count) => sum + count, 0);
    const failed = calls - (statuses[0] ?? 0);
    return [name, `${tidy(calls)} calls, ${duration(seconds / calls)} each${failed ? `, ${tidy(failed)} failed` : ""}`];
  }));
}

function processRow({ pool, index, pid, state, calls, restarts }) {
  return [`${pool} ${index}`, `${state}${pid ? `, pid ${pid}` : ""}, ${counted(calls, "call")}, ${counted(restarts, "restart")}`];
}

const isGroup = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
const wordsOf = (name) => name.replaceAll("_", " ");

function flat(group, prefix = "") {
  return Object.entries(group).flatMap(([name, value]) =>
    isGroup(value) ? flat(value, `${prefix}${wordsOf(name)} · `) : [[prefix + wordsOf(name), value]]);
}

function list(place, rows) {
  const names = rows.map(([name]) => name).join();
  if (place.dataset.names !== names) {
    place.replaceChildren(...rows.map(([name]) => make("div", {}, make("dt", {}, name), make("dd"))));
    place.dataset.names = names;
  }
  rows.forEach(([, value], at) => setText(place.children[at].lastChild, typeof value === "number" ? tidy(value) : String(value)));
}

const tidy = (value) => (Number.isInteger(value) ? value.toLocaleString("en") : number(value));
