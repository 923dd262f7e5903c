// The headline of the overview, which names the worst problem, and the line below it, which is about the members.

import { ofService, steady } from "./figures.js";
import { worstMethods } from "./methods.js";
import { notReady } from "./services.js";
import { ago, counted, duration, members, percent, stateOf } from "./words.js";

const NOTICEABLE = 0.01; // the share of a service's failing calls that the headline reports
const NOTICEABLE_OF_METHOD = 0.05; // the same for a method, as in alerts.yml
const FEW = 10; // fewer failed calls in a minute are counted, because their share would mislead: 1 of 1 is 100%
const RECENT = 3600; // seconds for which a member's failure is news; failed members stay in the list for a day
const MOST_NAMES = 3;

const PARTITION = {
  majority: "This side has the majority, and stays writable.",
  minority: "The others have the majority, so this side is not writable.",
  tie: "Neither side has a majority, so neither is writable.",
  isolated: "This node is alone.",
};

/** Return the headline and the line below it. */
export function verdict(store) {
  const { cluster } = store;
  const { count, answered } = store.services;
  const { alive, draining, suspect, failed, left } = store.counts();
  const there = alive + draining + suspect + failed;
  const lost = suspect + failed;
  const lastSeen = store.readAt ? `The members were last seen ${ago(store.age())} ago. ` : "";
  if (!store.hasServer()) return ["The dashboard does not answer.", `${lastSeen}This page keeps trying.`];
  if (store.isEmpty()) return [`The last member, ${cluster.name}, has left.`, "The dashboard waits for a node to start."];
  if (cluster.problem) {
    const head = answered ? `${cluster.name ?? "The node"} does not answer.` : "No node can be reached.";
    return [head, `${lastSeen}The dashboard keeps trying.`];
  }
  if (!there) return left ? ["All members have left.", ""] : ["Waiting for the members.", ""];
  if (store.isSplit()) return ["The cluster is split.", `${lost} of ${members(there)} are out of reach. ${PARTITION[cluster.partition]}`];
  const whole = there === 1 ? "The only member answers." : `All ${members(there)} answer.`;
  const answering = `${there - lost} of ${members(there)} ${there - lost === 1 ? "answers" : "answer"}`;
  const drains = draining ? ` ${namesOf(recordsIn(store, "draining"))} ${draining === 1 ? "is" : "are"} draining.` : "";
  const detail = (lost ? `${answering}: ${troubles(store)}.` : whole) + drains;
  const available = ["No member has a service.", "The service is available."][count] ?? `All ${count} services are available.`;
  return [problemsOf(store, there)[0] ?? available, detail];
}

const recordsIn = (store, state) => [...store.members.values()].map(({ record }) => record).filter((record) => stateOf(record) === state);
const namesOf = (records) => (records.length > MOST_NAMES ? String(records.length) : records.map(({ name }) => name).join(", "));

function troubles(store) {
  const lost = Object.entries({ suspected: recordsIn(store, "suspect"), failed: recordsIn(store, "failed") });
  return lost.filter(([, records]) => records.length).map(([word, records]) => `${namesOf(records)} ${word}`).join("; ");
}

/** Return the problems of a cluster with `size` members as sentences, the worst first. */
function problemsOf(store, size) {
  const { rows, pools, avoided, blocked, hung } = store.services;
  const services = rows.map((row) => ({ ...row, ...steady(store, ofService(row.name), row.figures) })).sort((a, b) => b.share - a.share);
  const failing = [
    ...services.filter(({ share }) => share >= NOTICEABLE),
    ...worstMethods(store).filter(({ share }) => share >= NOTICEABLE_OF_METHOD),
  ];
  const failed = recordsIn(store, "failed");
  const membersFailed = `${failed.length} of ${members(size)} ${failed.length === 1 ? "has" : "have"} failed.`;
  const hasLostHalf = failed.filter(({ since }) => since > store.now() - RECENT).length >= size - failed.length;
  const each = (list, has, say) => list.filter(has).map(say);
  return [
    ...each(rows, (row) => !row.alive, ({ name }) => `No node answers for ${name}.`),
    hasLostHalf && membersFailed,
    store.cluster.writable === false && `${store.cluster.name} is not writable.`,
    ...each(failing, (row) => row.failed >= FEW, ({ name, share }) => `${percent(share)} of the calls to ${name} fail.`),
    ...each(rows, (row) => row.alive && !row.ready, ({ name }) => `No node is ready for ${name}.`),
    ...blocked.map(({ node, method, seconds }) => `${method} has blocked ${node} for ${duration(seconds)}.`),
    ...avoided.map(({ node, method, reason }) => `Callers avoid ${node} for ${method}: ${reason}.`),
    ...each(pools, (pool) => pool.down || pool.stalled, (pool) => `Worker processes of ${pool.name}: ${notReady(pool)}.`),
    hung && `A call to ${hung.method} on ${hung.node} has not ended after ${ago(hung.age)}.`,
    ...each(failing, (row) => row.failed, (row) => `${counted(row.failed, "call")} to ${row.name} failed in the last minute.`),
    failed.length && membersFailed,
  ].filter(Boolean);
}
