// All requests to the server, including the feed: the stream of changes to the cluster's state. Each request carries
// the token, if there is one. So the feed is read with fetch: an EventSource could only send the token in the URL.

const RETRY_SECONDS = 2;
const SILENCE_SECONDS = 25; // a live server sends a message at least every 10 s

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
 * @param {object} hears - the callbacks: `begin()` for each new stream, `news(object)` for each message, `lost()` after
 *   a stream has ended or failed, and `refused(again)` if the token is rejected, which calls `again` to retry.
 */
export async function follow(hears) {
  for (;;) {
    try {
      const silence = new AbortController();
      const response = await ask("api/feed", { signal: silence.signal });
      if (response.status === 401) await new Promise((again) => hears.refused(again));
      else if (response.ok) {
        hears.begin();
        await read(response.body, silence, hears.news);
      }
      if (response.status === 401) continue;
    } catch (error) {
      if (!(error instanceof TypeError || error instanceof DOMException)) throw error; // the network, or silence
    }
    hears.lost();
    await new Promise((later) => setTimeout(later, RETRY_SECONDS * 1000));
  }
}

async function read(body, silence, hear) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const timer = setTimeout(() => silence.abort(), SILENCE_SECONDS * 1000);
    const { value, done } = await reader.read().finally(() => clearTimeout(timer));
    if (done) return;
    const events = (text + value).split("\n\n");
    text = events.pop();
    for (const event of events) if (event.startsWith("data: ")) hear(JSON.parse(event.slice(6)));
  }
}
