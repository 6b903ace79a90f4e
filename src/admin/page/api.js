// The way to Lockgate's admin server: JSON, and the stream of events.

import { encoded } from './dom.js';

const STORED = 'lockgate-token';
/** A node that hangs must not keep the browser's few connections. */
const TIMEOUT = 15_000;
let answeredAt = performance.now();
let askForToken = async () => null;
let onAccepted = () => {};
/** The token, for a browser that allows no storage. */
let remembered = null;
/** Pending while the user is asked, so that the page's many requests share one question. */
let login = null;
/** The user has called the question off. From then on only a change asks again. */
let isDeclined = false;

/** `ask` resolves to the token, or to null. `accepted` is called once a token has worked. */
export function onTokenNeeded(ask, accepted) {
  askForToken = ask;
  onAccepted = accepted;
}

/** For how long the node has answered no request, in ms. */
export const silence = () => performance.now() - answeredAt;

/** No requests are sent while nobody looks, or while the token is asked for. */
export function excuseSilence() { answeredAt = performance.now(); }

export function token() {
  try { return sessionStorage.getItem(STORED) ?? remembered; } catch { return remembered; }
}

export function setToken(value) {
  remembered = value;
  isDeclined = false;
  try {
    if (value) sessionStorage.setItem(STORED, value);
    else sessionStorage.removeItem(STORED);
  } catch { /* Then it is asked for after each reload. */ }
}

let operatorName = null;

/** The name under which changes appear in the history. */
export function operator() {
  try { return operatorName ?? localStorage.getItem('lockgate-operator') ?? ''; } catch { return ''; }
}

export function setOperator(name) {
  operatorName = name.toWellFormed();
  try { localStorage.setItem('lockgate-operator', operatorName); } catch { /* For this time only, then. */ }
}

/** Basic authentication, because a password can have characters that a header cannot. */
const headers = (secret = token()) => (secret ? { authorization: `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`:${secret}`)))}` } : {});

export class Refused extends Error {
  constructor(status, says) { super(says); this.status = status; }
}

async function read(response) {
  const body = await response.json().catch(() => null);
  // The rest of this error tells a program which header to send.
  if (response.status === 401 && body?.error) throw new Refused(401, `${body.error.split(';')[0]}; enter it under "Admin token"`);
  if (!response.ok && response.status !== 503) throw new Refused(response.status, body?.error ?? response.statusText);
  if (body === null) throw new Error('Lockgate did not answer');
  if (body.error) throw new Refused(response.status, body.error);
  return body;
}

/** Sends a request. Where the token is missing or wrong, asks for it until it is accepted or the user gives up. */
async function send(method, path) {
  const attempt = async (secret) => {
    const from = method === 'GET' ? {} : { from: encodeURIComponent(operator() || 'dashboard') };
    const response = await fetch(path, { method, headers: { ...headers(secret), ...from }, cache: 'no-store', signal: AbortSignal.timeout(TIMEOUT) })
      .catch(() => { throw new Error(`Lockgate did not answer${method === 'GET' ? '' : ', so it is unknown whether the change was made'}`); });
    answeredAt = performance.now();
    return response;
  };
  const sent = token();
  const response = await attempt(sent);
  if (response.status !== 401) return response;
  if (token() && token() !== sent) return send(method, path);
  if (login || (isDeclined && method === 'GET')) return response;
  login = logIn(attempt, response, Boolean(sent)).finally(() => { login = null; });
  return login;
}

async function logIn(attempt, refusal, wasWrong) {
  setToken(null);
  const { error } = await refusal.clone().json();
  const given = await askForToken(error, wasWrong);
  if (!given) {
    isDeclined = true;
    return refusal;
  }
  const response = await attempt(given);
  if (response.status === 401) return logIn(attempt, response, true);
  setToken(given);
  onAccepted();
  return response;
}

export const get = async (path) => read(await send('GET', path));

/** Something that changes a lock. */
export const change = async (method, path) => read(await send(method, path));

export function lockPath(key, db, more = '') {
  // Browsers resolve these as path segments, even when they are percent-encoded.
  const inQuery = ['', '.', '..'].includes(key);
  return `/api/locks/${inQuery ? '-' : encoded(key)}${more}${more.includes('?') ? '&' : '?'}db=${db}${inQuery ? `&key=${key}` : ''}`;
}

/** The locks of a database, page by page: those that the nodes know, or with `scan` those among all keys. */
export async function* locks(db, scan) {
  let cursor = '0';
  do {
    const page = await get(`/api/locks?db=${db}&count=1000&cursor=${cursor}&scan=${scan}`);
    yield page;
    cursor = String(page.cursor);
  } while (cursor !== '0');
}

/** Resolves while somebody looks at the page. */
const isSeen = () => new Promise((resolve) => {
  const look = () => {
    if (document.hidden) return;
    document.removeEventListener('visibilitychange', look);
    resolve();
  };
  document.addEventListener('visibilitychange', look);
  look();
});

/**
 * Events as they come; connects again by itself. `EventSource` would send no token. A browser has six connections to a server, for all its
 * tabs: one in the background gives its own back.
 */
export async function listen({ onEvents, onState }) {
  for (let failures = 0; ; failures++) {
    await isSeen();
    const leaving = new AbortController();
    const leave = () => { if (document.hidden) leaving.abort(); };
    document.addEventListener('visibilitychange', leave);
    try {
      const response = await fetch('/api/events?scan=false', { headers: headers(), cache: 'no-store', signal: leaving.signal });
      if (!response.ok) throw new Refused(response.status, 'no events');
      onState('live');
      failures = 0;
      await eachMessage(response.body, onEvents);
      onState('again');
    } catch (error) {
      if (leaving.signal.aborted) onState('again');
      else onState(error instanceof Refused ? 'refused' : 'lost');
    }
    document.removeEventListener('visibilitychange', leave);
    await login?.catch(() => {});
    await new Promise((resolve) => setTimeout(resolve, Math.min(250 * 2 ** Math.min(failures, 4), 3000)));
  }
}

async function eachMessage(body, onEvents) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const parts = (rest + value).split('\n\n');
    rest = parts.pop();
    const events = parts.filter((part) => part.startsWith('data:')).map((part) => JSON.parse(part.slice(5)));
    if (events.length) onEvents(events);
  }
}
