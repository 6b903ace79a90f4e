// The page's view in its URL, such as `/?db=3&search=orders&lock=KEY`. The key is in the query, because browsers rewrite paths such as `..`.

import { $, encoded } from './dom.js';

/** What the URL leaves out. The names that begin with `history` are those of the search. */
const DEFAULTS = {
  db: $('db').defaultValue, search: '', owner: '', which: 'all', sort: '-waiters', scan: '', by: 'waited',
  history: '', history_who: '', history_since: '', history_until: '',
};

export const lockUrl = (key, db) => `/?lock=${encoded(key)}&db=${db}`;

/** The view that the URL names. `lock` is undefined unless one is open. */
export function readView() {
  const query = new URLSearchParams(location.search);
  const view = Object.fromEntries(Object.entries(DEFAULTS).map(([name, value]) => [name, query.get(name) ?? value]));
  // URLSearchParams would replace bytes that are not UTF-8.
  const key = /[?&]lock=([^&]*)/.exec(location.search)?.[1];
  return { ...view, db: Number(/^\d+$/.test(view.db) ? view.db : DEFAULTS.db), lock: key === undefined ? undefined : decodeKey(key) };
}

/** Changes a part of the view. With `isStep`, the back button undoes that. */
export function writeView(changes, isStep = false) {
  const { lock, ...view } = { ...readView(), ...changes };
  const pairs = Object.entries(view).filter(([name, value]) => String(value) !== DEFAULTS[name] || (name === 'db' && lock !== undefined));
  const query = [...(lock === undefined ? [] : [['lock', lock]]), ...pairs.map(([name, value]) => [name, String(value).toWellFormed()])];
  const search = query.length ? `?${query.map(([name, value]) => `${name}=${encoded(value)}`).join('&')}` : '';
  if (new URL(`/${search}`, location).search !== location.search) history[isStep ? 'pushState' : 'replaceState'](null, '', `/${search}${location.hash}`);
}

/** Returns the key as the API would: as text, or as `{ base64 }` if it is not UTF-8. */
function decodeKey(text) {
  const binary = text.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)));
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(binary, (letter) => letter.charCodeAt(0)));
  } catch {
    return { base64: btoa(binary) };
  }
}
