// A lock's history: its latest events on all nodes, newest first, and how far back it reaches.

import { clientShown, clockTime, h, shown, time } from './dom.js';

const EVENTS_PER_PAGE = 50;

/** Events whose `ms` is the time spent in the queue. */
const WAIT_EVENTS = new Set(['acquired', 'timeout', 'cancelled', 'superseded']);
/** Events whose `ms` is the time since the lease ended. For the others it is the time held. */
const LATE_EVENTS = new Set(['overrun', 'overlap']);

const HOW_TO_KEEP_MORE = 'To keep more, raise history.memory, or set audit.file, which also lasts through a restart.';

/** The entries that say that the history is incomplete. */
const NOTICES = new Map([
  ['history_start', ({ node, at }) => `The history of node ${shown(node)} reaches back to ${clockTime(at)}.`],
  ['history_missing', ({ node, reason }) => `Events of node ${shown(node)} are missing: ${shown(reason)}.`],
]);

/** The events of one query, of which the user can load more and more. */
export class EventPages {
  /** `read` gets a query string with `count` and perhaps `until`. `onChange` is called after each answer. */
  constructor(read, untilMs, onChange) {
    Object.assign(this, { read, untilMs, onChange, events: [], notices: [], hasEarlier: false, hasPaged: false, error: null });
  }

  /** Once the user has gone back in time, the list stays as it is. */
  loadLatest() { return this.hasPaged ? null : this.load([], EVENTS_PER_PAGE, this.untilMs); }

  loadEarlier() {
    this.hasPaged = true;
    // A page can end within a millisecond, so that one is read again.
    const untilMs = this.events.at(-1).at;
    const later = this.events.filter(({ at }) => at > untilMs);
    return this.load(later, this.events.length - later.length + EVENTS_PER_PAGE, untilMs);
  }

  async load(later, count, untilMs) {
    const request = Symbol('request');
    this.request = request;
    const [{ value, reason }] = await Promise.allSettled([this.read(`count=${count}${untilMs === undefined ? '' : `&until=${untilMs}`}`)]);
    if (this.request !== request) return;
    this.error = reason;
    if (value) {
      const events = value.filter(({ event }) => !NOTICES.has(event));
      Object.assign(this, { events: [...later, ...events], notices: value.filter(({ event }) => NOTICES.has(event)), hasEarlier: events.length >= count });
    }
    this.onChange();
  }
}

/** `since` is the time from which the history is complete, if that is known. With `onOpen`, each event has its key as a button that calls it. An event before `from` is the grant of a hold that was going on then. */
export function timeline(pages, since, onOpen, from = 0) {
  const { events, error } = pages;
  const hasEarlier = pages.hasEarlier && events.at(-1).at >= from;
  const notes = pages.notices.map((notice) => NOTICES.get(notice.event)(notice));
  if (!hasEarlier && !notes.length && since) notes.push(`The history reaches back to ${clockTime(since)}.`);
  if (!hasEarlier) notes.push(HOW_TO_KEEP_MORE);
  return h('div', {},
    events.length ? h('ol.timeline', {}, events.map((event) => eventShown(event, onOpen, from))) : h('p.empty', {}, 'No events.'),
    hasEarlier ? h('button.quiet.earlier', { type: 'button', click: () => pages.loadEarlier() }, 'Show earlier events') : null,
    error ? h('p.bad', {}, `Further events are unknown: ${shown(error.message)}`) : null,
    notes.map((note) => h('p.faint', {}, note)));
}

function durationShown(event, ms) {
  if (LATE_EVENTS.has(event)) return `${time(ms)} after its lease had ended`;
  return `${WAIT_EVENTS.has(event) ? 'waited' : 'held'} ${time(ms)}`;
}

function otherHolderShown({ other_owner: owner, other_client: client, other_client_name: name }) {
  const origin = clientShown({ client, client_name: name });
  return h('p.bad', {}, 'while ', h('bdi', {}, shown(owner) || 'another owner'), origin ? [' from ', h('bdi', {}, origin)] : null, ' had the lock');
}

export function eventShown(entry, onOpen, from = 0) {
  const { at, event, owner, fence, node, ms } = entry;
  const client = clientShown(entry);
  const details = [
    ms === null ? '' : durationShown(event, ms),
    client && `${event === 'forced' || event === 'transferred' ? 'by' : 'from'} ${client}`,
    node && `on ${shown(node)}`,
    fence && `fence ${fence}`,
  ];
  const iso = new Date(at).toISOString();
  const key = onOpen ? [h('button.link.key', { type: 'button', click: () => onOpen(entry.key) }, h('bdi', {}, shown(entry.key))), ' '] : null;
  return h('li', { 'data-event': event, 'data-at': JSON.stringify([at, event, owner, entry.key]) },
    h('time', { datetime: iso, title: `${clockTime(at)}${iso.slice(-5, -1)}` }, clockTime(at)),
    h('p', {}, key, h('b', {}, shown(event)), ' ', h('bdi', {}, shown(owner)), at < from ? h('span.badge', {}, `still held at ${clockTime(from)}`) : null),
    event === 'overlap' ? otherHolderShown(entry) : null,
    h('p.faint', {}, details.filter(Boolean).map((text, index) => [index ? ' · ' : '', h('bdi', {}, text)])));
}
