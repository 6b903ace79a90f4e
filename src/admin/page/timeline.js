// A lock's history: its latest events on all nodes, newest first, and how far back it reaches.

import { clientShown, clockTime, h, shown, time } from './dom.js';

export const EVENTS_SHOWN = 50;

/** Events whose `ms` is the time spent in the queue. For the others it is the time held. */
const WAIT_EVENTS = new Set(['acquired', 'timeout', 'cancelled']);

/** The entries that say that the history is incomplete. */
const NOTICES = new Map([
  ['history_start', ({ node, at }) => `The history of node ${shown(node)} reaches back to ${clockTime(at)}.`],
  ['history_missing', ({ node }) => `The events of node ${shown(node)} are missing: it did not answer, or keeps no history.`],
]);

/** `since` is the time from which the history is complete, if that is known. */
export function timeline(entries, since) {
  const events = entries.filter(({ event }) => !NOTICES.has(event));
  const notes = entries.filter(({ event }) => NOTICES.has(event)).map((notice) => NOTICES.get(notice.event)(notice));
  if (events.length >= EVENTS_SHOWN) notes.push(`These are the latest ${EVENTS_SHOWN} events. "lockgate locks history --count N" shows more.`);
  else if (!notes.length && since) notes.push(`The history reaches back to ${clockTime(since)}.`);
  return h('div', {},
    events.length ? h('ol.timeline', {}, events.map(eventShown)) : h('p.empty', {}, 'No events.'),
    notes.map((note) => h('p.faint', {}, note)));
}

function eventShown(entry) {
  const { at, event, owner, fence, node, ms } = entry;
  const client = clientShown(entry);
  const details = [
    ms === null ? '' : `${WAIT_EVENTS.has(event) ? 'waited' : 'held'} ${time(ms)}`,
    client && `${event === 'forced' || event === 'transferred' ? 'by' : 'from'} ${client}`,
    node && `on ${shown(node)}`,
    fence && `fence ${fence}`,
  ];
  const iso = new Date(at).toISOString();
  return h('li', { 'data-event': event },
    h('time', { datetime: iso, title: iso }, clockTime(at)),
    h('p', {}, h('b', {}, shown(event)), ' ', h('bdi', {}, shown(owner))),
    h('p.faint', {}, details.filter(Boolean).map((text, index) => [index ? ' · ' : '', h('bdi', {}, text)])));
}
