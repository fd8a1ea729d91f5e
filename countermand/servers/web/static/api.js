// The server: live topics and actions.

/** The newest values of the page's topics: data.get(topic)[key]. */
export const data = new Map();

let source = null;
let following = "";
let renewal = null;

/** Milliseconds between two renewals of the session, which the server requires every five minutes. */
const RENEW_EVERY = 120_000;

/** Follow these topics instead of the earlier ones; `changed` is called after every change.
 * `lost` gets the reason while there is no connection, and null when there is one again. */
export function follow(topics, changed, lost) {
  const wanted = topics.map((topic) => `topic=${encodeURIComponent(topic)}`).join("&");
  if (wanted === following && source) return;
  following = wanted;
  for (const topic of data.keys()) if (!topics.includes(topic)) data.delete(topic);
  for (const topic of topics) if (!data.has(topic)) data.set(topic, {});
  connect(changed, lost);
}

function connect(changed, lost) {
  source?.close();
  source = new EventSource(`/api/live?${following}`);
  source.onopen = () => lost(null);
  // A stream keeps the cookie with which it was opened, and would end with that.
  renewal ??= setInterval(async () => !document.hidden && (await renewed()) && connect(changed, lost), RENEW_EVERY);
  source.onerror = async ({ target }) => {
    if (target.readyState !== EventSource.CLOSED) return lost({});
    // The browser has given up, and does not say why.
    const reason = await refusal(target.url);
    if (target !== source) return;
    lost(reason);
    const final = [401, 403, 404, 422].includes(reason.status);
    if (!final) setTimeout(() => target === source && connect(changed, lost), 1000);
  };
  source.onmessage = (event) => {
    const { topic, key, value } = JSON.parse(event.data);
    if (!data.has(topic)) return;
    data.get(topic)[key] = value;
    changed();
  };
  // A browser opens few connections to a server: pages in the background give theirs back.
  document.onvisibilitychange = () => {
    if (document.hidden) source.close();
    else connect(changed, lost);
  };
}

async function refusal(url) {
  try {
    const response = await send(url);
    await (response.ok ? response.body.cancel() : read(response));
    return {};
  } catch (error) {
    return error;
  }
}

/** Run an action, once for its idempotency `key` if it has one. Throws an Error with the server's message. */
export async function post(action, body, key) {
  const headers = { "content-type": "application/json", ...(key && { "idempotency-key": key }) };
  return request(action, { method: "POST", headers, body: JSON.stringify(body) });
}

/** Log in: the server keeps the token in a cookie that no script can read. */
export async function login(token) {
  return request("login", { method: "POST", headers: { authorization: `Bearer ${token}` } });
}

/** Read something once. */
export async function get(path) {
  return request(path);
}

export const NO_RESPONSE = "The server did not respond, so it may or may not have got this. Check your connection, and try again.";

async function request(path, options) {
  const response = await send(`/api/${path}`, options).catch(() => {
    throw new Error(NO_RESPONSE);
  });
  return read(response);
}

/** Send a request, and again if the session had to be renewed. A request that gets a 401 has had no effect. */
async function send(url, options) {
  const response = await fetch(url, options);
  return response.status === 401 && (await renewed()) ? fetch(url, options) : response;
}

/** Let the identity provider confirm the user. Tabs take turns, since it may accept each refresh token only once. */
async function renewed() {
  const renew = () => fetch("/api/login/renew", { method: "POST" }).then(({ ok }) => ok, () => false);
  // Browsers have locks only with TLS, and on localhost.
  return navigator.locks?.request("renewal", renew) ?? renew();
}

async function read(response) {
  const answer = await response.json().catch(() => {
    const message = response.ok ? NO_RESPONSE : `The server has a problem (error ${response.status}). Try again.`;
    throw Object.assign(new Error(message), { status: response.status });
  });
  if (!response.ok) throw Object.assign(new Error(answer.error.message), answer.error, { status: response.status });
  return answer;
}
