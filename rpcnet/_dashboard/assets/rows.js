// Helpers for the tables whose rows change while somebody may be clicking on them.

import { arrange, make, setText } from "./words.js";

export const line = (cells) => make("tr", {}, make("th", { scope: "row" }), ...Array.from({ length: cells }, () => make("td")));

/** Return a row that begins with a button, which calls `choose`. */
export function choosableLine(name, cells, choose) {
  const button = make("button", { type: "button" }, name);
  button.addEventListener("click", choose);
  const row = line(cells);
  row.firstChild.append(button);
  return row;
}

export function texts(row, list, from = 0) {
  list.forEach((text, at) => setText(row.children[from + at], text));
}

/** Give a table one row for each item. Rows that stay are kept, so that no click on them is lost. */
export function fill(table, items, keyOf, create, show) {
  const [body] = table.tBodies;
  const old = new Map([...body.rows].map((row) => [row.dataset.key, row]));
  arrange(body, items.map((item) => {
    const row = old.get(keyOf(item)) ?? create(item);
    row.dataset.key = keyOf(item);
    show(row, item);
    return row;
  }));
}
