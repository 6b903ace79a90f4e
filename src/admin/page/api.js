// The way to Lockgate's admin server: JSON, and the stream of events.

import { encoded } from './dom.js';

const STORED = 'lockgate-credential';
/** A node that hangs must not keep the browser's few connections. */
const TIMEOUT = 15_000;
let answeredAt = performance.now();
let signedOut = () => {};
/** The value of the `Authorization` header. It is kept for this tab, or without storage until the page is loaded again. */
let credential = null;
try { credential = sessionStorage.getItem(STORED); } catch { /* Then it is asked for. */ }

/** `handler` is called when the node wants another credential than the page has. */
export function onSignedOut(handler) { signedOut = handler; }

/** For how long the node has answered no request, in ms. */
export const silence = () => performance.now() - answeredAt;

/** No requests are sent while nobody looks. */
export function excuseSilence() { answeredAt = performance.now(); }

export const hasCredential = () => credential !== null;

export function setCredential(value) {
  credential = value;
  try {
    if (value) sessionStorage.setItem(STORED, value);
    else sessionStorage.removeItem(STORED);
  } catch { /* Then it is asked for after each reload. */ }
}

/** Keeps the credential if the node accepts it. A token has no `name`. */
export async function signIn(name, password) {
  // Basic authentication, because a password can have characters that a header cannot.
  const value = `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${name}:${password}`)))}`;
  const response = await request('GET', '/api/session', value);
  const wrong = new Error('That was wrong. Try again.');
  const { user } = await read(response).catch((error) => { throw error.status === 401 && !error.message.includes('no password') ? wrong : error; });
  // An open node ignores a token.
  if (user === null) throw wrong;
  setCredential(value);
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

const headers = (authorization = credential) => (authorization ? { authorization } : {});

export class Refused extends Error {
  constructor(status, says) { super(says); this.status = status; }
}

async function read(response) {
  const body = await response.json().catch(() => null);
  if (!response.ok && response.status !== 503) throw new Refused(response.status, body?.error ?? response.statusText);
  if (body === null) throw new Error('Lockgate did not answer');
  if (body.error) throw new Refused(response.status, body.error);
  return body;
}

async function request(method, path, authorization) {
  const from = method === 'GET' ? {} : { from: encodeURIComponent(operator() || 'dashboard') };
  const response = await fetch(path, { method, headers: { ...headers(authorization), ...from }, cache: 'no-store', signal: AbortSignal.timeout(TIMEOUT) })
    .catch(() => { throw new Error(`Lockgate did not answer${method === 'GET' ? '' : ', so it is unknown whether the change was made'}`); });
  answeredAt = performance.now();
  return response;
}

async function send(method, path) {
  const response = await request(method, path, credential);
  if (response.status === 401) signedOut();
  return response;
}

/** Resolves to why the node should get no connections, or to null. Everybody may ask that. */
export async function whyNotReady() {
  const response = await request('GET', '/readyz', null);
  return response.ok ? null : (await response.json()).error;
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
 * Events as they come; connects again by itself. `EventSource` would send no credential. A browser has six connections to a server, for all its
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
