// The table of methods over the whole cluster: first those that fail, then the slowest.

import { NOTHING, ofMethod, showDurations, steady } from "./figures.js";
import { choosableLine, fill, texts } from "./rows.js";
import { counted, number, setText } from "./words.js";

const MOST_OF_ALL_SERVICES = 6;

/** Return the methods with their recent `share` of failures and their `p99`, the worst first. */
export function worstMethods(store) {
  const methods = store.services.methods.map((method) => ({ ...method, ...steady(store, ofMethod(method.name), method.figures) }));
  return methods.sort((a, b) => b.share - a.share || b.p99 - a.p99);
}

export class Methods {
  /** @param {(name: string) => void} choose - what is called when a method is clicked. */
  constructor(find, store, choose) {
    Object.assign(this, { find, store, choose });
  }

  /** Show the methods of a service, or the worst of all services if `service` is null. */
  update(service, chosen) {
    const { find, store } = this;
    const all = worstMethods(store);
    const shown = service ? all.filter((method) => method.service === service) : all.slice(0, MOST_OF_ALL_SERVICES);
    const create = ({ name }) => choosableLine(name, 4, () => this.choose(name));
    fill(find("methods"), shown, ({ name }) => name, create, (row, method) => this.show(row, method, chosen));
    find("methods").hidden = !shown.length;
    setText(find("methods-title"), service ? `Methods of ${service}` : "Methods");
    setText(find("methods-note"), this.note(service, shown.length));
  }

  note(service, shown) {
    const { methods, method_count: count, answered } = this.store.services;
    if (!shown) return answered ? "No call has ended yet." : "–";
    if (!service && shown < count) return `The slowest or failing of ${counted(count, "method")}. Choose a service to see its other methods.`;
    return methods.length < count ? `Only the worst ${methods.length} of the cluster's ${counted(count, "method")} are listed.` : "";
  }

  show(row, { name, figures }, chosen) {
    const [calls, , , errors] = figures ?? NOTHING;
    const [head, , failed, ...durations] = row.children;
    head.firstChild.setAttribute("aria-pressed", name === chosen);
    texts(row, [number(calls), number(errors)], 1);
    failed.classList.toggle("problem", errors > 0);
    showDurations(durations, this.store, ofMethod(name), figures);
  }
}
