// The top of the page: the services and their methods, recent errors, the worker processes, and the oldest calls.

import { Charts } from "./charts.js";
import { NOTHING, ofAll, ofMethod, ofService, showDurations } from "./figures.js";
import { Methods } from "./methods.js";
import { choosableLine, fill, line, texts } from "./rows.js";
import { ago, counted, duration, glyph, number, setText } from "./words.js";

const EVERYTHING = "All services"; // no real service can have this name, because of the space
const NOT_READY = { starting: "starting", stalled: "blocked", stopping: "stopping", down: "down" };

const finderOf = (service) => (service === EVERYTHING ? ofAll() : ofService(service));

export function notReady(pool) {
  return Object.entries(NOT_READY).filter(([state]) => pool[state]).map(([state, word]) => `${pool[state]} ${word}`).join(", ");
}

export class Services {
  constructor(find, store) {
    Object.assign(this, { find, store, chosen: EVERYTHING, method: null, charts: new Charts(find("charts")) });
    this.methods = new Methods(find, store, (name) => this.choose(this.chosen, name === this.method ? null : name));
  }

  /** Choose the service whose methods are listed. The charts show the method, or that service if `method` is null. */
  choose(service, method) {
    Object.assign(this, { chosen: service, method });
    this.update();
  }

  update() {
    const { find, store } = this;
    const { rows, errors, pools, avoided } = store.services;
    if (rows.length && !rows.some(({ name }) => name === this.chosen)) this.chosen = EVERYTHING;
    const sumOf = (key) => (rows.some((row) => row[key] != null) ? rows.reduce((sum, row) => sum + row[key], 0) : null);
    const total = { name: EVERYTHING, figures: store.total(), waiting: sumOf("waiting"), running: sumOf("running") };
    const create = ({ name }) => choosableLine(name, 9, () => this.choose(name, null));
    fill(find("services"), [total, ...rows], ({ name }) => name, create, (row, service) => this.show(row, service));
    this.methods.update(this.chosen === EVERYTHING ? null : this.chosen, this.method);
    fill(find("errors"), errors, ({ method, error }) => `${method} ${error}`, () => line(2), (row, { method, error, calls }) => {
      texts(row, [method, error, number(calls)]);
    });
    fill(find("pools"), pools, ({ name }) => name, () => line(2), (row, pool) => {
      texts(row, [pool.name, [`${pool.ready} of ${pool.processes} ready`, notReady(pool)].filter(Boolean).join(", "), number(pool.restarts)]);
      row.children[1].classList.toggle("problem", Boolean(pool.down || pool.stalled));
    });
    fill(find("avoided"), avoided, (each) => JSON.stringify(each), () => line(2), (row, { node, method, reason }) => {
      texts(row, [node, method, reason]);
    });
    find("avoided-nodes").hidden = !avoided.length;
    find("errors").hidden = !errors.length;
    find("no-errors").hidden = errors.length > 0;
    setText(find("no-errors"), store.services.answered ? "None." : "–");
    find("processes").hidden = !pools.length;
    setText(find("services-note"), this.note());
    this.showOldest();
    setText(find("history-title"), `History of ${this.method ?? (this.chosen === EVERYTHING ? "all services" : this.chosen)}`);
    const of = this.method ? ofMethod(this.method) : finderOf(this.chosen);
    this.charts.show(store.samples.map((sample) => [sample.time, ...(of(sample) ?? NOTHING)]), store.events, store.now());
  }

  showOldest() {
    const { oldest, answered } = this.store.services;
    fill(this.find("oldest"), oldest, (call) => call.call_id, () => line(7), (row, call) => {
      const left = call.time_left == null || call.unseen != null ? "–" : call.time_left < 0 ? "overdue" : ago(call.time_left);
      const process = call.worker == null ? `${call.pid}` : `${call.pid} (worker ${call.worker})`;
      const state = call.unseen == null ? call.state : `last seen ${ago(call.unseen)} ago`;
      texts(row, [call.method, state, ago(call.age), left, call.caller, call.node, process, call.call_id]);
      row.children[1].classList.toggle("warning", state !== "running");
    });
    this.find("oldest").hidden = !oldest.length;
    const none = answered ? "No node reports a call that is older than a second." : "–";
    setText(this.find("oldest-note"), oldest.length ? "To see where they wait, run: rpcnet calls --stacks" : none);
  }

  note() {
    const { rows, count, workers, answered } = this.store.services;
    const notes = [];
    if (count > rows.length) notes.push(`${rows.length} of ${counted(count, "service")} are shown.`);
    if (this.store.isSplit()) notes.push("The figures are only from this side of the split.");
    if (answered && answered < workers) notes.push(`The figures are from ${answered} of ${counted(workers, "node")} with services.`);
    if (workers && !answered) notes.push("No node with services answers, so there are no figures.");
    else if (count) notes.push("Choose a service or a method to see its history.");
    return notes.join(" ");
  }

  show(row, service) {
    const { name, nodes, ready, waiting, running, slots, wait, run, figures } = service;
    const [calls, , , errors] = figures ?? NOTHING;
    const [head, where, , failed, queued] = row.children;
    head.firstChild.setAttribute("aria-pressed", name === this.chosen && !this.method);
    const [mark, text] = this.readiness(nodes, ready);
    if (where.textContent !== text) where.replaceChildren(...(mark ? [glyph(mark)] : []), text);
    const busy = slots == null ? number(running) : `${number(running)} of ${number(slots)}`;
    texts(row, [number(calls), number(errors), number(waiting), busy, duration(wait), duration(run)], 2);
    showDurations([...row.children].slice(-2), this.store, finderOf(name), figures);
    failed.classList.toggle("problem", errors > 0);
    queued.classList.toggle("warning", waiting > 0);
  }

  /** Return the glyph and the text that say how many nodes of a service are ready. */
  readiness(nodes, ready) {
    if (nodes == null) return [null, ""];
    if (!this.store.isCurrent()) return [null, "–"];
    if (!nodes) return ["failed", "0"];
    return ready < nodes ? [ready ? "suspect" : "failed", `${ready} of ${nodes}`] : [null, String(nodes)];
  }
}
