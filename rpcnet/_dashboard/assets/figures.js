// The figures of a service or a method over time. See `Rates.service_row` in figures.py, and `Board.sample`.

import { ago, duration, setText } from "./words.js";

export const NOTHING = [null, null, null, null, null];
const IDLE = [0, null, null, 0, 0];
const CALLS = 0; // positions in the figures
const MEDIAN = 1;
const P99 = 2;
const SERVER_ERRORS = 4; // without ordinary responses such as NotFound
const STEADY = 20; // seconds over which shares are taken, so that headlines and orders do not flicker
const RECENT = 60; // seconds for which the duration of the latest calls is shown, if no call has ended since

const own = (figures, name) => (Object.hasOwn(figures, name) ? figures[name] : null);

// Each of these returns a function that finds the figures in a sample; null if they are unknown.
export const ofAll = () => (sample) => sample.all;
export const ofService = (name) => (sample) => own(sample.services, name);
export const ofMethod = (name) => (sample) => own(sample.methods, name) ?? (sample.all && !sample.omits_methods ? IDLE : null);

/** Return the share of failing calls and the highest p99 in the latest samples, or else in the current figures. */
export function steady(store, find, current) {
  const sampled = store.samplesOfLast(STEADY).map(find).filter(Boolean);
  const recent = sampled.length ? sampled : [current ?? NOTHING];
  const sum = (at) => recent.reduce((total, figures) => total + figures[at], 0);
  return { share: sum(CALLS) ? sum(SERVER_ERRORS) / sum(CALLS) : 0, p99: Math.max(...recent.map((figures) => figures[P99] ?? 0)) };
}

/** Fill two cells with the median and the p99. Between rare calls, they have those of the latest calls, marked as earlier. */
export function showDurations(cells, store, find, current) {
  const isIdle = current?.[CALLS] === 0;
  const earlier = isIdle ? store.samplesOfLast(RECENT).findLast((sample) => find(sample)?.[CALLS]) : null;
  const figures = earlier ? find(earlier) : (current ?? NOTHING);
  [MEDIAN, P99].forEach((at, number) => {
    const cell = cells[number];
    setText(cell, duration(figures[at]));
    if (earlier) cell.dataset.age = `${ago(store.now() - earlier.time)} ago`;
    else delete cell.dataset.age;
  });
}
