// Searches a built site with its own web worker, as a browser does, and prints the pages that each query finds, best first.
// Usage: node search.js SITE QUERY...
const fs = require("node:fs");
const path = require("node:path");
const vm = require("node:vm");

const SETUP = 0;
const QUERY = 2;

async function main(site, ...queries) {
  const read = (...parts) => fs.readFileSync(path.join(site, ...parts), "utf8");
  const workers = "assets/javascripts/workers";
  const worker = fs.readdirSync(path.join(site, workers)).find((name) => /^search\..*\.js$/.test(name));
  let send, reply;
  globalThis.self = globalThis;
  globalThis.addEventListener = (_, listener) => (send = listener);
  globalThis.postMessage = (message) => (reply = message);
  vm.runInThisContext(read(workers, worker));

  await send({ data: { type: SETUP, data: { ...JSON.parse(read("search/search_index.json")), options: {} } } });
  const pages = {};
  for (const query of queries) {
    await send({ data: { type: QUERY, data: query } });
    pages[query] = reply.data.items.map(([best]) => best.location.split("#")[0]);
  }
  console.log(JSON.stringify(pages));
}

main(...process.argv.slice(2));
