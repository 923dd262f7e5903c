// All requests to the server, including the feed: the stream of changes to the cluster's state. Each request carries
// the token, if there is one. So the feed is read with fetch: an EventSource could only send the token in the URL.

const RETRY_SECONDS = 2;
// A live server sends a message about every second. Silence is reported early, but the stream is given up late, because
// a new stream has to send the whole state again.
const SILENT_SECONDS = 3;
const LOST_SECONDS = 15;

let token = sessionStorage.getItem("token");

export function setToken(given) {
  token = given;
  sessionStorage.setItem("token", given);
}

export function ask(path, options = {}) {
  // Every valid token is printable ASCII. With other characters, fetch would throw instead of getting a refusal.
  const isSendable = /^[ -~]+$/.test(token ?? "");
  return fetch(path, { ...options, headers: isSendable ? { authorization: `Bearer ${token}` } : {} });
}

/**
 * Follow the feed forever.
 * @param {object} hears - the callbacks: `begin()` for each new stream, `news(object)` for each message,
 *   `silent(isSilent)` when messages stop or resume, `lost()` after a stream has ended or failed, and `refused(again)`
 *   if the token is rejected, which calls `again` to retry.
 */
export async function follow(hears) {
  for (;;) {
    try {
      const request = new AbortController();
      const watch = (promise) => watched(promise, request, hears);
      const response = await watch(ask("api/feed", { signal: request.signal }));
      if (response.status === 401) await new Promise((again) => hears.refused(again));
      else if (response.ok) {
        hears.begin();
        await read(response.body, watch, hears.news);
      }
      if (response.status === 401) continue;
    } catch (error) {
      if (!(error instanceof TypeError || error instanceof DOMException)) throw error; // the network, or silence
    }
    hears.lost();
    await new Promise((later) => setTimeout(later, RETRY_SECONDS * 1000));
  }
}

/** Wait for the server. If that takes long, report it, and finally abort the request. */
async function watched(promise, request, hears) {
  const timers = [setTimeout(hears.silent, SILENT_SECONDS * 1000, true), setTimeout(() => request.abort(), LOST_SECONDS * 1000)];
  const result = await promise.finally(() => timers.forEach(clearTimeout));
  hears.silent(false);
  return result;
}

async function read(body, watch, hear) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await watch(reader.read());
    if (done) return;
    const events = (text + value).split("\n\n");
    text = events.pop();
    for (const event of events) if (event.startsWith("data: ")) hear(JSON.parse(event.slice(6)));
  }
}
