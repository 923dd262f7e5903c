// The table of members. Only the rows in view are in the DOM; the spacers `before` and `after` stand for the others.

import { VITALS } from "./store.js";
import { ago, duration, glyph, linkTo, looks, make, number, setText } from "./words.js";

const ROW = 36; // pixels, as in style.css
const BEYOND = 6; // extra rows above and below the visible ones
const SEVERITY = { failed: 0, suspect: 1, slow: 2, draining: 3, alive: 4, left: 5, unknown: 6 };

const order = new Intl.Collator("en", { numeric: true });
const vital = (name, show) => ({ value: ({ vitals }) => vitals[VITALS[name]], show, isNumber: true });

const COLUMNS = {
  State: { value: ({ record }) => looks(record), by: (member) => SEVERITY[looks(member.record)] },
  Name: { value: ({ record }) => record.name },
  "Calls/s": vital("rate", number),
  "Errors/s": vital("errors", number),
  "In progress": vital("load", number),
  p99: vital("p99", duration),
  "Round trip": vital("rtt", duration),
  Since: { value: ({ record }, now) => (record.isOld ? "–" : ago(now - record.since)), by: ({ record }) => -record.since, isNumber: true },
  Tags: { value: ({ record }) => Object.entries(record.tags).map((pair) => pair.join("=")).join("  ") },
  Services: { value: ({ record }) => record.services.join(", ") },
};

export class MemberTable {
  constructor(place, store) {
    Object.assign(this, { place, store, sorted: "State", direction: 1, found: null, members: [] });
    this.heads = Object.entries(COLUMNS).map(([name, column]) => {
      const button = make("button", { type: "button" }, name);
      button.addEventListener("click", () => this.sort(name));
      return make("th", { scope: "col", class: classOf(name, column) }, button);
    });
    this.before = make("tbody", { "aria-hidden": "true" }, make("tr", {}, make("td", { colspan: this.heads.length })));
    this.after = this.before.cloneNode(true);
    this.body = make("tbody");
    this.table = make("table", { class: "numbers" }, make("thead", {}, make("tr", {}, ...this.heads)), this.before, this.body, this.after);
    place.append(this.table);
    place.addEventListener("scroll", () => this.draw(), { passive: true });
    new ResizeObserver(() => this.draw()).observe(place);
    this.mark();
  }

  sort(name) {
    this.direction = this.sorted === name ? -this.direction : COLUMNS[name].isNumber ? -1 : 1;
    this.sorted = name;
    this.mark();
    this.update();
  }

  mark() {
    const direction = this.direction > 0 ? "ascending" : "descending";
    Object.keys(COLUMNS).forEach((name, at) => {
      if (name === this.sorted) this.heads[at].setAttribute("aria-sort", direction);
      else this.heads[at].removeAttribute("aria-sort");
    });
  }

  update() {
    const column = COLUMNS[this.sorted];
    const by = column.by ?? column.value;
    const members = [...this.store.members.values()].filter(({ record }) => !this.found || this.found.has(record.id));
    const compare = (a, b) => (typeof a === "string" ? order.compare(a, b) : (a ?? -1) - (b ?? -1));
    const byName = (a, b) => order.compare(a.record.name, b.record.name);
    this.members = members.sort((a, b) => this.direction * compare(by(a), by(b)) || byName(a, b));
    this.table.setAttribute("aria-rowcount", this.members.length + 1);
    this.draw();
  }

  draw() {
    const first = Math.max(0, Math.floor(this.place.scrollTop / ROW) - BEYOND);
    const count = Math.ceil(this.place.clientHeight / ROW) + 2 * BEYOND;
    const shown = this.members.slice(first, first + count);
    this.before.firstChild.firstChild.style.height = `${first * ROW}px`;
    this.after.firstChild.firstChild.style.height = `${Math.max(0, this.members.length - first - shown.length) * ROW}px`;
    this.before.hidden = !first;
    this.after.hidden = first + shown.length >= this.members.length;
    while (this.body.children.length > shown.length) this.body.lastChild.remove();
    while (this.body.children.length < shown.length) this.body.append(row());
    shown.forEach((member, at) => this.fill(this.body.children[at], member, first + at + 2));
  }

  fill(line, member, index) {
    line.setAttribute("aria-rowindex", index);
    Object.entries(COLUMNS).forEach(([name, { value, show = (text) => text }], at) => {
      const cell = line.children[at];
      const text = show(value(member, this.store.now()));
      if (name === "Name") cell.firstChild.href = linkTo(text);
      if (name === "State" && cell.dataset.state !== text) {
        cell.dataset.state = text;
        cell.replaceChildren(glyph(text), make("span", {}, text));
      } else if (name !== "State") setText(name === "Name" ? cell.firstChild : cell, text);
    });
  }
}

const classOf = (name, { isNumber }) => `${name.toLowerCase().match(/\w+/g).join("-")}${isNumber ? " number" : ""}`;

function row() {
  const cells = Object.entries(COLUMNS).map(([name, column]) =>
    make(name === "Name" ? "th" : "td", { class: classOf(name, column), scope: name === "Name" ? "row" : null }));
  cells[1].append(make("a"));
  return make("tr", {}, ...cells);
}
