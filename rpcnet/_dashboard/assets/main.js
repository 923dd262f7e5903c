// The page: what is told goes into the store, and each part is brought up to date with it.

import { Charts } from "./charts.js";
import { follow, setToken } from "./feed.js";
import { MemberMap } from "./map.js";
import { MemberPage } from "./member.js";
import { Search } from "./search.js";
import { Store } from "./store.js";
import { MemberTable } from "./table.js";
import { Timeline } from "./timeline.js";
import { STATES, arrange, duration, glyph, linkTo, make, members, number, setText } from "./words.js";

const $ = (id) => document.getElementById(id);
const EVERYTHING = "All services";

const store = new Store();
const open = (name) => (location.hash = linkTo(name));
const map = new MemberMap($("map"), $("tip"), store, open);
const table = new MemberTable($("table"), store);
const timeline = new Timeline($("events"), store);
const charts = new Charts($("charts"));
const page = new MemberPage($("member"), store);
const search = new Search($("search"), $("found"), store, (found) => {
  map.found = table.found = found;
  map.move();
  table.update();
});
let service = EVERYTHING;
let isLost = false;

// --- parts of the overview

const PARTITION = {
  majority: "This side has the majority, and may go on.",
  minority: "The others have the majority; this side should not go on.",
  tie: "Neither side has a majority; neither should go on.",
  isolated: "The node that tells this is alone.",
};

function verdict() {
  const { cluster } = store;
  const { alive, suspect, failed, left } = store.counts();
  const there = alive + suspect + failed;
  const lost = suspect + failed;
  if (isLost) return ["The dashboard does not answer.", "What is shown here may be out of date."];
  if (cluster.problem) return [`${cluster.name ?? "The node"} does not tell anything.`, cluster.problem];
  if (!there) return left ? ["All members have left.", ""] : ["Waiting for the members.", ""];
  if (store.isSplit()) return ["The cluster has fallen apart.", `${lost} of ${members(there)} are out of reach. ${PARTITION[cluster.partition]}`];
  if (lost) return [`${alive} of ${members(there)} answer.`, troubles({ suspect, failed })];
  const more = left ? ` ${left} left in good order.` : "";
  return [there === 1 ? "One member, and it answers." : `All ${members(there)} answer.`, `The cluster is whole.${more}`];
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

function showCalls() {
  const last = store.samples.at(-1);
  const rows = { [EVERYTHING]: last?.all, ...last?.services };
  const body = $("services").tBodies[0];
  const lines = new Map([...body.rows].map((line) => [line.dataset.name, line]));
  arrange(body, Object.entries(rows).map(([name, figures]) => fillService(lines.get(name) ?? serviceLine(name), figures)));
  const history = store.samples.map(({ time, all, services }) => [time, ...((service === EVERYTHING ? all : services[service]) ?? [null, null, null, null])]);
  charts.show(history, store.events, store.now());
  const workers = [...store.members.values()].filter(({ record }) => record.services.length && record.state === "alive").length;
  const { asked } = store.cluster;
  setText($("calls-note"), workers > asked ? `Of ${asked} workers, the first by name; there are ${workers}.` : "As the workers count them.");
}

function serviceLine(name) {
  const button = make("button", { type: "button" }, name);
  button.addEventListener("click", () => {
    service = name;
    showCalls();
  });
  const line = make("tr", {}, make("th", { scope: "row" }, button), ...[0, 1, 2, 3].map(() => make("td", { class: "number" })));
  line.dataset.name = name;
  return line;
}

function fillService(line, figures) {
  line.querySelector("button").setAttribute("aria-pressed", line.dataset.name === service);
  const shown = [number, duration, duration, number].map((show, at) => show(figures?.[at]));
  shown.forEach((text, at) => setText(line.children[at + 1], text));
  return line;
}

// --- everything together

let isDue = false;

/** Bring the page up to date once, however much was told since the last time; not while nobody sees it. */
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
  showCalls();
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
  charts.recolour();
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
  setText($("door-problem"), token.value ? "That was not it." : "");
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
