// The search for members. The text is matched against their names in the browser, and as a selector on the server.

import { ask } from "./feed.js";
import { members, setText } from "./words.js";

const REST = 120; // milliseconds after the last keystroke at which the search starts

export class Search {
  /** @param {(found: Set | null) => void} tell - what is called with the ids that match, null for all. */
  constructor(input, result, store, tell) {
    Object.assign(this, { input, result, store, tell, asked: 0 });
    input.addEventListener("input", () => {
      clearTimeout(this.timer);
      this.timer = setTimeout(() => this.search(), REST);
    });
  }

  set(text) {
    this.input.value = text;
    this.search();
  }

  /** Repeat the search, because the members have changed. */
  repeat() {
    if (!this.input.value || this.isRepeating) return;
    this.isRepeating = true;
    setTimeout(() => {
      this.isRepeating = false;
      this.search();
    }, REST);
  }

  async search() {
    const text = this.input.value.trim();
    const number = (this.asked += 1);
    if (!text) {
      setText(this.result, "");
      this.tell(null);
      return;
    }
    const named = [...this.store.members.values()].filter(({ record }) => record.name.includes(text));
    const response = await ask(`api/select?where=${encodeURIComponent(text)}`).catch(() => null);
    const answer = await response?.json().catch(() => null);
    if (number !== this.asked) return; // something else was typed meanwhile
    const selected = Array.isArray(answer) ? answer : [];
    const found = new Set([...named.map(({ record }) => record.id), ...selected]);
    const problem = answer?.error?.replace(/^selector /, "");
    setText(this.result, problem && !found.size ? problem : `${members(found.size)} found`);
    this.result.classList.toggle("problem", Boolean(problem && !found.size));
    this.tell(found);
  }
}
