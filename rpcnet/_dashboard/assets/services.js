// The top of the page: the services, their recent errors, the worker processes, and the oldest calls.

import { Charts } from "./charts.js";
import { ago, arrange, counted, duration, glyph, make, number, percent, setText } from "./words.js";

const EVERYTHING = "All services"; // no real service can have this name, because of the space
const NOTHING = [null, null, null, null, null];
const CALLS = 0; // positions in the figures of a service
const SERVER_ERRORS = 4; // without ordinary responses such as NotFound
const NOT_READY = { starting: "starting", stalled: "blocked", stopping: "stopping", down: "down" };
const NOTICEABLE = 0.01; // the share of failing calls that the headline reports
const STEADY = 20; // seconds over which that share is taken, so that the headline does not flicker

const figuresIn = ({ services }, name) => (Object.hasOwn(services, name) ? services[name] : null);

function shareFailing({ name, figures }, samples) {
  const recent = samples.map((sample) => figuresIn(sample, name)).filter(Boolean);
  const sum = (at) => (recent.length ? recent : [figures ?? NOTHING]).reduce((total, each) => total + each[at], 0);
  return sum(CALLS) ? sum(SERVER_ERRORS) / sum(CALLS) : 0;
}

/** Return the problems of the services as sentences, the worst first. */
export function problemsOf(store) {
  const { rows, pools, avoided } = store.services;
  const samples = store.samples.filter(({ time }) => time > store.now() - STEADY);
  const shares = rows.map((row) => ({ name: row.name, share: shareFailing(row, samples) })).sort((a, b) => b.share - a.share);
  const each = (list, has, say) => list.filter(has).map(say);
  return [
    ...each(rows, (row) => !row.alive, ({ name }) => `No node answers for ${name}.`),
    ...each(shares, ({ share }) => share >= NOTICEABLE, ({ name, share }) => `${percent(share)} of the calls to ${name} fail.`),
    ...each(rows, (row) => row.alive && !row.ready, ({ name }) => `No node is ready for ${name}.`),
    ...avoided.map(({ node, method, reason }) => `Callers avoid ${node} for ${method}: ${reason}.`),
    ...each(pools, (pool) => pool.down || pool.stalled, (pool) => `Worker processes of ${pool.name}: ${notReady(pool)}.`),
  ];
}

function notReady(pool) {
  return Object.entries(NOT_READY).filter(([state]) => pool[state]).map(([state, word]) => `${pool[state]} ${word}`).join(", ");
}

export class Services {
  constructor(find, store) {
    Object.assign(this, { find, store, chosen: EVERYTHING, charts: new Charts(find("charts")) });
  }

  update() {
    const { find, store } = this;
    const { rows, errors, pools, avoided } = store.services;
    if (rows.length && !rows.some(({ name }) => name === this.chosen)) this.chosen = EVERYTHING;
    const sumOf = (key) => (rows.some((row) => row[key] != null) ? rows.reduce((sum, row) => sum + row[key], 0) : null);
    const total = { name: EVERYTHING, figures: store.samples.at(-1)?.all, waiting: sumOf("waiting"), running: sumOf("running") };
    fill(find("services"), [total, ...rows], ({ name }) => name, (row) => this.line(row), (line, row) => this.show(line, row));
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
    const of = (sample) => (this.chosen === EVERYTHING ? sample.all : figuresIn(sample, this.chosen));
    this.charts.show(store.samples.map((sample) => [sample.time, ...(of(sample) ?? NOTHING)]), store.events, store.now());
  }

  showOldest() {
    const { oldest, answered } = this.store.services;
    fill(this.find("oldest"), oldest, (call) => call.call_id, () => line(7), (row, call) => {
      const left = call.time_left == null ? "–" : call.time_left < 0 ? "overdue" : ago(call.time_left);
      const process = call.worker == null ? `${call.pid}` : `${call.pid} (worker ${call.worker})`;
      texts(row, [call.method, call.state, ago(call.age), left, call.caller, call.node, process, call.call_id]);
      row.children[1].classList.toggle("warning", call.state !== "running");
    });
    this.find("oldest").hidden = !oldest.length;
    const none = answered ? "No node reports a call that is older than a second." : "–";
    setText(this.find("oldest-note"), oldest.length ? "To see where they wait, run: rpcnet calls --stacks" : none);
  }

  note() {
    const { rows, count, workers, answered } = this.store.services;
    const notes = [];
    if (count > rows.length) notes.push(`${rows.length} of ${counted(count, "service")} are shown.`);
    if (answered < workers) notes.push(`The figures are from ${answered} of ${counted(workers, "node")} with services.`);
    if (count) notes.push("Choose a service to see its history.");
    return notes.join(" ");
  }

  line({ name }) {
    const button = make("button", { type: "button" }, name);
    button.addEventListener("click", () => {
      this.chosen = name;
      this.update();
    });
    const row = line(9);
    row.firstChild.append(button);
    return row;
  }

  show(row, service) {
    const { name, nodes, ready, waiting, running, slots, wait, run, figures } = service;
    const [calls, median, p99, errors] = figures ?? NOTHING;
    const [head, where, , failed, queued] = row.children;
    head.firstChild.setAttribute("aria-pressed", name === this.chosen);
    const text = nodes == null ? "" : ready < nodes ? `${ready} of ${nodes}` : String(nodes);
    if (where.textContent !== text) where.replaceChildren(...(ready < nodes ? [glyph(ready ? "suspect" : "failed")] : []), text);
    const busy = slots == null ? number(running) : `${number(running)} of ${number(slots)}`;
    texts(row, [number(calls), number(errors), number(waiting), busy, duration(wait), duration(run), duration(median), duration(p99)], 2);
    failed.classList.toggle("problem", errors > 0);
    queued.classList.toggle("warning", waiting > 0);
  }
}

const line = (cells) => make("tr", {}, make("th", { scope: "row" }), ...Array.from({ length: cells }, () => make("td")));

function texts(row, list, from = 0) {
  list.forEach((text, at) => setText(row.children[from + at], text));
}

/** Give a table one row for each item. Rows that stay are kept, so that no click on them is lost. */
function fill(table, items, keyOf, create, show) {
  const [body] = table.tBodies;
  const old = new Map([...body.rows].map((row) => [row.dataset.key, row]));
  arrange(body, items.map((item) => {
    const row = old.get(keyOf(item)) ?? create(item);
    row.dataset.key = keyOf(item);
    show(row, item);
    return row;
  }));
}
