// The page: updates go into the store, and each part shows what is there.

import { follow, setToken } from "./feed.js";
import { MemberMap } from "./map.js";
import { MemberPage } from "./member.js";
import { Search } from "./search.js";
import { Services, problemsOf } from "./services.js";
import { Store } from "./store.js";
import { MemberTable } from "./table.js";
import { Timeline } from "./timeline.js";
import { STATES, glyph, linkTo, make, members, setText } from "./words.js";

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
let isLost = false; // whether the page has lost its connection to the server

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
  const { count } = store.services;
  const { alive, suspect, failed, left } = store.counts();
  const there = alive + suspect + failed;
  const lost = suspect + failed;
  if (isLost) return ["The dashboard does not answer.", "What is shown here may be out of date."];
  if (cluster.problem) return [`${cluster.name ?? "The node"} does not answer.`, cluster.problem];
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
  document.title = `${head} · rpcnet`;
  $("overview").classList.toggle("is-split", store.isSplit());
}

/** Name the node whose view of the cluster is shown. */
function showEyes() {
  const { name } = store.cluster;
  if (name && $("eyes").dataset.name !== name) $("eyes").replaceChildren("seen from ", make("a", { href: linkTo(name) }, name));
  $("eyes").dataset.name = name;
}

function showCounts() {
  const counts = store.counts();
  const old = $("counts").children;
  if (!old.length) $("counts").append(...STATES.map((state) => make("li", {}, glyph(state), make("b"), ` ${state}`)));
  STATES.forEach((state, at) => {
    setText(old[at].querySelector("b"), String(counts[state]));
    old[at].classList.toggle("none", !counts[state]);
  });
}

// --- everything together

let isDue = false;

/** Bring the page up to date once, however many updates have arrived; not while it is hidden. */
function refresh() {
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
  showVerdict();
  showCounts();
  map.update();
  timeline.update();
  table.update();
  services.update();
}

function route() {
  const name = location.hash.startsWith("#/members/") ? decodeURIComponent(location.hash.slice(10)) : null;
  $("overview").hidden = Boolean(name);
  $("member").hidden = !name;
  if (name) page.open(name);
  else page.close();
  refresh();
}

function say(state) {
  setText($("link"), state);
  $("link").dataset.state = state;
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
follow({
  begin: () => {
    store.reset();
    isLost = false;
    say("live");
  },
  news: (news) => {
    store.take(news);
    refresh();
  },
  lost: () => {
    isLost = true;
    say("no connection, trying again");
    refresh();
  },
  refused: askForToken,
});
