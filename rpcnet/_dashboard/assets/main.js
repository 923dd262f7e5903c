// The page: updates go into the store, and each part shows what is there.

import { follow, setToken } from "./feed.js";
import { MemberMap } from "./map.js";
import { MemberPage } from "./member.js";
import { Search } from "./search.js";
import { Services, problemsOf } from "./services.js";
import { Store } from "./store.js";
import { MemberTable } from "./table.js";
import { Timeline } from "./timeline.js";
import { STATES, ago, glyph, linkTo, make, members, setText } from "./words.js";

const LATE = 15; // seconds after which the members are shown with their age, although reading them has not failed

const $ = (id) => document.getElementById(id);

const store = new Store();
const open = (name) => (location.hash = linkTo(name));
const map = new MemberMap($("map"), $("tip"), store, open);
const table = new MemberTable($("table"), store);
const timeline = new Timeline($("events"), store);
const services = new Services($, store);
const page = new MemberPage($("member"), store);
const search = new Search($("search"), $("found"), store, (found) => {
  map.found = table.found = found;
  map.move();
  table.update();
});
let isConnected = false; // whether the feed has ever begun

// --- parts of the overview

const PARTITION = {
  majority: "This side has the majority, and stays writable.",
  minority: "The others have the majority, so this side is not writable.",
  tie: "Neither side has a majority, so neither is writable.",
  isolated: "This node is alone.",
};

/** Return the headline, which names the worst problem, and a line about the members. */
function verdict() {
  const { cluster } = store;
  const { count, answered } = store.services;
  const { alive, suspect, failed, left } = store.counts();
  const there = alive + suspect + failed;
  const lost = suspect + failed;
  const lastSeen = store.readAt ? `The members were last seen ${ago(store.age())} ago. ` : "";
  if (store.isCutOff) return ["The dashboard does not answer.", `${lastSeen}This page keeps trying.`];
  if (cluster.problem) {
    const head = answered ? `${cluster.name ?? "The node"} does not answer.` : "No node can be reached.";
    return [head, `${lastSeen}The dashboard keeps trying.`];
  }
  if (!there) return left ? ["All members have left.", ""] : ["Waiting for the members.", ""];
  if (store.isSplit()) return ["The cluster is split.", `${lost} of ${members(there)} are out of reach. ${PARTITION[cluster.partition]}`];
  const whole = there === 1 ? "The only member answers." : `All ${members(there)} answer.`;
  const detail = lost ? `${alive} of ${members(there)} answer: ${troubles({ suspect, failed })}` : whole;
  const available = ["No member has a service.", "The service is available."][count] ?? `All ${count} services are available.`;
  return [problemsOf(store)[0] ?? available, detail];
}

function troubles(lost) {
  const names = (state) => [...store.members.values()].filter(({ record }) => record.state === state).map(({ record }) => record.name);
  const said = { suspect: "suspected", failed: "failed" };
  const parts = Object.entries(lost).filter(([, count]) => count);
  return parts.map(([state, count]) => (count > 3 ? `${count} ${said[state]}` : `${names(state).join(", ")} ${said[state]}`)).join("; ") + ".";
}

function showVerdict() {
  const [head, detail] = verdict();
  setText($("verdict"), head);
  setText($("detail"), detail);
  setText($("reason"), store.isCutOff ? "" : (store.cluster.problem ?? ""));
  document.title = `${head} · rpcnet`;
  $("overview").classList.toggle("is-split", store.isSplit());
  $("overview").classList.toggle("is-old", !store.isCurrent());
}

/** Say in the header whether the data is live, and otherwise how old it is. */
function showLink() {
  const age = store.age();
  let text = "live";
  if (store.isCutOff) text = "no connection, trying again";
  else if (!isConnected) text = "connecting";
  else if (age == null) text = "no data yet";
  else if (!store.isCurrent() || age > LATE) text = `no data for ${ago(age)}`;
  setText($("link"), text);
  $("link").dataset.state = text;
}

/** Name the node whose view of the cluster is shown. */
function showEyes() {
  const { name } = store.cluster;
  const words = store.isCurrent() ? "seen from " : "last seen from ";
  if (name && $("eyes").textContent !== words + name) $("eyes").replaceChildren(words, make("a", { href: linkTo(name) }, name));
}

function showCounts() {
  const counts = store.counts();
  const old = $("counts").children;
  if (!old.length) $("counts").append(...STATES.map((state) => make("li", {}, glyph(state), make("b"), ` ${state}`)));
  STATES.forEach((state, at) => {
    setText(old[at].querySelector("b"), String(counts[state]));
    old[at].classList.toggle("none", !counts[state]);
    old[at].hidden = (state === "unknown") === store.isCurrent();
  });
}

// --- everything together

let isDue = false;

/** Bring the page up to date once, however many updates have arrived. A hidden page only updates its headline. */
function refresh() {
  showVerdict(); // The title of a hidden tab is still visible.
  showLink();
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    showEyes();
    if (page.name) page.update();
    else showOverview();
  });
}

function showOverview() {
  showCounts();
  map.update();
  timeline.update();
  table.update();
  services.update();
}

/** Return the name of the member in the address; null for the overview. */
function routedName() {
  const [, name] = location.hash.match(/^#\/members\/(.+)/) ?? [];
  try {
    return name ? decodeURIComponent(name) : null;
  } catch {
    return name; // It has a stray percent sign.
  }
}

function route() {
  const name = routedName();
  $("overview").hidden = Boolean(name);
  $("member").hidden = !name;
  if (name) page.open(name);
  else page.close();
  refresh();
}

addEventListener("hashchange", route);
addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input");
  if (event.key === "/" && !isTyping && !page.name) {
    $("search").focus();
    event.preventDefault();
  } else if (event.key === "Escape" && page.name) location.hash = "#/";
  else if (event.key === "Escape" && isTyping && event.target === $("search")) search.set("");
});

function recolour() {
  map.recolour();
  services.charts.recolour();
  page.plots?.recolour();
}
$("theme").addEventListener("click", () => {
  const isDark = getComputedStyle(document.documentElement).colorScheme === "dark";
  document.documentElement.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", document.documentElement.dataset.theme);
  recolour();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", recolour);

function askForToken(again) {
  const [door, token] = [$("door"), $("token")];
  setText($("door-problem"), token.value ? "That token is wrong." : "");
  door.showModal();
  door.addEventListener("close", () => {
    setToken(token.value);
    again();
  }, { once: true });
}

route();
setInterval(refresh, 1000); // Ages grow although no news arrive.
follow({
  begin: () => {
    store.reset();
    isConnected = true;
  },
  news: (news) => {
    store.take(news);
    if (news.members || news.gone) search.repeat();
    refresh();
  },
  lost: () => {
    store.cutOff();
    refresh();
  },
  refused: askForToken,
});
