// The stream of differences, and everything else that is asked of the server. Each request carries the token, if there
// is one; that is why the stream is read with fetch: an EventSource could send it only within the address.

const RETRY_SECONDS = 2;
const SILENCE_SECONDS = 25; // the server says something every ten

let token = sessionStorage.getItem("token");

export function setToken(given) {
  token = given;
  sessionStorage.setItem("token", given);
}

export function ask(path, options = {}) {
  return fetch(path, { ...options, headers: token ? { authorization: `Bearer ${token}` } : {} });
}

/**
 * Follow the feed forever.
 * @param {object} hears - `begin()` for each new stream, `news(object)`, `lost()` while there is none, and
 *   `refused(again)`, which calls back when there is another token.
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
