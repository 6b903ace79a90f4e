// A lock's own URL: `/?lock=KEY&db=N`. The key is in the query, because browsers rewrite paths such as `..`.

import { encoded } from './dom.js';

export const lockUrl = (key, db) => `/?lock=${encoded(key)}&db=${db}`;

/** The lock that a query string names, or null. */
export function lockInQuery(query, defaultDb) {
  // URLSearchParams would replace bytes that are not UTF-8.
  const key = /[?&]lock=([^&]*)/.exec(query)?.[1];
  if (key === undefined) return null;
  const db = Number.parseInt(new URLSearchParams(query).get('db'), 10);
  return { key: decodeKey(key), db: db >= 0 ? db : defaultDb };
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

/** Adds `url` to the browser's history, unless it is the current one. */
export function navigate(url) {
  if (new URL(url, location).search !== location.search) history.pushState(null, '', url);
}
