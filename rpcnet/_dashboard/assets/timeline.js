// The list of cluster events, the latest first. If the same happens to many members at once, they share one line.

import { arrange, clock, glyph, linkTo, make, markOf, members, titleOf, verbOf } from "./words.js";

const TOGETHER = 2; // seconds
const ALONE = new Set(["LoopBlocked", "ProcessRestarted"]); // a shared line would drop their details
const MOST_NAMES = 3;
const MOST_LINES = 60;

export class Timeline {
  constructor(list, store) {
    Object.assign(this, { list, store });
  }

  update(about = null) {
    const events = about ? this.store.events.filter((event) => event.node === about) : this.store.events;
    const lines = groups(events).slice(-MOST_LINES).reverse();
    const keys = lines.map((group) => `${group[0].number} ${group[0].time} ${group.length}`);
    const old = new Map([...this.list.children].map((line) => [line.dataset.key, line]));
    arrange(this.list, lines.map((group, number) => old.get(keys[number]) ?? this.line(group, keys[number])));
    if (!lines.length) this.list.append(make("li", { class: "note" }, "Nothing yet."));
  }

  line(group, key) {
    const [event] = group;
    const words = verbOf(event) ? this.aboutMembers(group) : [make("b", {}, titleOf(event)), this.detail(event)];
    const line = make("li", {}, make("time", {}, clock(event.time)), glyph(markOf(event)), make("p", {}, ...words));
    line.dataset.key = key;
    return line;
  }

  aboutMembers(group) {
    const [event] = group;
    if (group.length === 1) return [this.name(event), ` ${verbOf(event)}`, this.detail(event)];
    const some = group.slice(0, MOST_NAMES).flatMap((each, number) => [number ? ", " : "", this.name(each)]);
    const verb = verbOf(event).replace(/^is /, "are ").replace(/^was /, "were ");
    const more = group.length > MOST_NAMES ? ` and ${group.length - MOST_NAMES} more` : "";
    return [make("b", {}, members(group.length)), ` ${verb}`, make("small", {}, ...some, more)];
  }

  name(event) {
    const name = this.store.members.get(event.node)?.record.name ?? event.name;
    return make("a", { href: linkTo(name) }, name);
  }

  detail(event) {
    return make("small", {}, event.detail);
  }
}

function groups(events) {
  const found = [];
  for (const event of events) {
    const last = found.at(-1);
    const isSame = last && verbOf(event) && last[0].kind === event.kind && event.time - last.at(-1).time < TOGETHER;
    if (isSame && !ALONE.has(event.kind) && !last.some(({ node }) => node === event.node)) last.push(event);
    else found.push([event]);
  }
  return found;
}
