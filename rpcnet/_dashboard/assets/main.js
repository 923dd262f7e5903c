// The page: updates go into the store, and each part shows what is there.

import { follow, setToken } from "./feed.js";
import { verdict } from "./headline.js";
import { MemberMap } from "./map.js";
import { MemberPage } from "./member.js";
import { Search } from "./search.js";
import { Services } from "./services.js";
import { Store } from "./store.js";
import { MemberTable } from "./table.js";
import { Timeline } from "./timeline.js";
import { STATES, ago, glyph, linkTo, make, setText } from "./words.js";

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

function showVerdict() {
  const [head, detail] = verdict(store);
  setText($("verdict"), head);
  setText($("detail"), detail);
  setText($("reason"), !store.hasServer() || store.isEmpty() ? "" : (store.cluster.problem ?? ""));
  document.title = `${head} · rpcnet`;
  $("overview").classList.toggle("is-split", store.isSplit());
  $("overview").classList.toggle("is-old", !store.isCurrent());
  $("overview").classList.toggle("is-silent", store.isSilent);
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
    const isUsual = store.isCurrent() && state !== "unknown" && state !== "draining";
    old[at].hidden = !counts[state] && !isUsual;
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
  silent: (isSilent) => {
    if (isSilent === store.isSilent) return;
    store.setSilent(isSilent);
    refresh();
  },
  lost: () => {
    store.cutOff();
    refresh();
  },
  refused: askForToken,
});
