// The page's copy of the cluster's state. The server's feed only sends differences, which the store applies.

import { STATES, stateOf } from "./words.js";

const MOST_EVENTS = 400;
const MOST_SAMPLES = 300;

// The position of each value in a member's `vitals`, the numbers that change all the time; see `_Member` in board.py.
export const VITALS = { phi: 0, load: 1, rtt: 2, rate: 3, p50: 4, p99: 5, errors: 6 };

const NO_SERVICES = { rows: [], count: 0, methods: [], method_count: 0, errors: [], avoided: [], pools: [], oldest: [], hung: null, blocked: [], workers: 0, answered: 0 };

export class Store {
  constructor() {
    this.reset();
  }

  reset() {
    /** By id: the member's `record`, its `vitals`, and the `history` of its calls for the charts. */
    this.members = new Map();
    this.events = [];
    this.samples = [];
    this.cluster = {};
    this.services = NO_SERVICES;
    this.readAt = null; // when the server last read the members
    this.isCutOff = false; // whether the page has lost its connection to the server
    this.isSilent = false; // whether the server's messages are overdue on that connection
    this.skew = 0; // seconds by which the server's clock is ahead of the browser's
  }

  /** Apply one message of the feed, and return that message. */
  take(news) {
    this.skew = news.now - Date.now() / 1000;
    this.readAt = news.read;
    for (const record of news.members ?? []) {
      const known = this.members.get(record.id);
      if (known) known.record = record;
      else this.members.set(record.id, { record, vitals: [], history: [] });
    }
    for (const id of news.gone ?? []) this.members.delete(id);
    for (const [id, vitals] of Object.entries(news.vitals ?? {})) this.members.get(id).vitals = vitals;
    if (news.cluster) this.cluster = news.cluster;
    if (news.services) this.services = news.services;
    this.events = [...this.events, ...(news.events ?? [])].sort((a, b) => a.time - b.time).slice(-MOST_EVENTS);
    this.samples = [...this.samples, ...(news.samples ?? [])].slice(-MOST_SAMPLES);
    if (news.samples) this.remember(news.samples.at(-1).time);
    this.markOldMembers();
    return news;
  }

  /** Remove all figures, because the server is gone. Only the names of members and services, and the history, stay. */
  cutOff() {
    this.isCutOff = true;
    const rows = this.services.rows.map(({ name, nodes }) => ({ name, nodes }));
    this.services = { ...NO_SERVICES, rows };
    for (const member of this.members.values()) member.vitals = [];
    this.markOldMembers();
  }

  /** Whether the latest attempt to read the members has succeeded. */
  isCurrent() {
    return this.hasServer() && !this.cluster.problem;
  }

  hasServer() {
    return !this.isCutOff && !this.isSilent;
  }

  /** Note whether the server is silent. The figures stay, because the feed would not send them again. */
  setSilent(isSilent) {
    this.isSilent = isSilent;
    this.markOldMembers();
  }

  markOldMembers() {
    for (const { record } of this.members.values()) {
      const isStillGone = this.isEmpty() && (record.state === "left" || record.state === "failed");
      record.isOld = !this.isCurrent() && !isStillGone;
    }
  }

  /** Whether the last member has left, which explains why no node answers. */
  isEmpty() {
    return this.hasServer() && Boolean(this.cluster.is_empty);
  }

  /** Return the seconds since the members were read. */
  age() {
    return this.readAt == null ? null : this.now() - this.readAt;
  }

  samplesOfLast(seconds) {
    const start = this.now() - seconds;
    return this.samples.filter(({ time }) => time > start);
  }

  /** Return the current figures of all calls, or null. */
  total() {
    return this.services.answered ? this.samples.at(-1)?.all : null;
  }

  remember(time) {
    for (const member of this.members.values()) {
      if (member.vitals[VITALS.rate] == null) continue;
      member.history.push([time, ...member.vitals.slice(VITALS.rate)]);
      if (member.history.length > MOST_SAMPLES) member.history.shift();
    }
  }

  now() {
    return Date.now() / 1000 + this.skew;
  }

  byName(name) {
    return [...this.members.values()].find((member) => member.record.name === name);
  }

  isSplit() {
    return this.isCurrent() && (this.cluster.partition ?? "whole") !== "whole";
  }

  /** Whether a member is on the other side of a partition. */
  isLost({ record }) {
    return this.isSplit() && (record.state === "failed" || record.state === "suspect");
  }

  counts() {
    const counts = Object.fromEntries(STATES.map((state) => [state, 0]));
    for (const { record } of this.members.values()) counts[stateOf(record)] += 1;
    return counts;
  }
}
