// Searches the history of all locks by key, owner or client, and time.

import * as api from './api.js';
import { $, h, shown } from './dom.js';
import { patch } from './patch.js';
import { writeView } from './route.js';
import { EventPages, timeline } from './timeline.js';

export class HistorySearch {
  /** `currentDb` returns the selected database. `onOpen` is called with a key and its database. */
  constructor(currentDb, onOpen) {
    this.currentDb = currentDb;
    this.onOpen = onOpen;
    this.form = $('history-form');
    this.form.addEventListener('submit', (event) => {
      event.preventDefault();
      this.search();
    });
  }

  /** Searches for what the list of locks is filtered by, and scrolls to the result. */
  searchLikeList({ search, owner }) {
    this.fill({ match: search, owner, since: '', until: '' });
    $('history-search').focus();
    this.search();
  }

  /** Shows the search that the URL names, or none. */
  follow(view) {
    const fields = { match: view.history, owner: view.history_who, since: view.history_since, until: view.history_until };
    const signature = JSON.stringify([view.db, fields]);
    if (signature === this.signature) return;
    this.signature = signature;
    this.fill(fields);
    this.pages = null;
    if (view.history) this.search();
    else patch($('history-results'));
  }

  fill(fields) {
    for (const [name, value] of Object.entries(fields)) this.form.elements[name].value = value;
  }

  search() {
    const db = this.currentDb();
    const { since, until, ...texts } = Object.fromEntries(new FormData(this.form));
    const match = texts.match.trim() || '*';
    const owner = texts.owner.trim();
    this.signature = JSON.stringify([db, { match, owner, since, until }]);
    writeView({ history: match, history_who: owner, history_since: since, history_until: until });
    const sinceMs = since ? new Date(since).getTime() : 0;
    // The field has whole seconds, and its second is included.
    const untilMs = until ? new Date(until).getTime() + 999 : undefined;
    this.pages = null;
    if (sinceMs > untilMs) return void patch($('history-results'), h('p.bad', {}, '"From" is later than "Until".'));
    const query = new URLSearchParams({ db, match: toGlob(match), ...(since && { since: sinceMs }) });
    // A log names a library's token by its digest.
    if (owner) query.set(...(owner.startsWith('sha256:') ? ['owner', owner] : ['who', toGlob(owner)]));
    const pages = new EventPages((range) => api.get(`/api/history?${query}&${range}`), untilMs, () => {
      if (this.pages !== pages) return;
      patch($('history-results'), pages.error && !pages.events.length ? h('p.bad', {}, `The history is unknown: ${shown(pages.error.message)}`)
        : timeline(pages, null, (key) => this.onOpen(key, db), sinceMs));
    });
    this.pages = pages;
    patch($('history-results'), h('p.empty', {}, 'Searching …'));
    pages.loadLatest();
  }
}

/** As in the list of locks, case does not matter, and text without `*` or `?` stands for anything that contains it. */
function toGlob(text) {
  const escaped = text.replace(/[[\]\\]/g, '\\$&').replace(/[a-z]/gi, (letter) => `[${letter.toLowerCase()}${letter.toUpperCase()}]`);
  return /[*?]/.test(text) ? escaped : `*${escaped}*`;
}
