// The holders of a shared or counted lock.

import { ageOf } from './clock.js';
import { clientShown, h, idOf, plural, shown, ticking } from './dom.js';

const HOLDS_SHOWN = 200;

export const isGroup = (lock) => lock.mode === 'shared' || lock.mode === 'counted';

export const modeShown = (lock) => (lock.limit ? `${lock.permits} of ${plural(lock.limit, 'permit')} in use` : lock.mode);

export function holdsTable({ holds, limit }) {
  const titles = ['Owner and client', 'Held for', 'Lease left', limit ? 'Permits' : 'Fence'];
  const row = (hold) => h('tr', { 'data-at': idOf(hold.owner) },
    h('th', { scope: 'row' }, h('bdi', {}, shown(hold.owner)),
      h('span.client', {}, h('bdi', {}, [clientShown(hold), shown(hold.meta)].filter(Boolean).join(' · ')))),
    h('td', {}, ticking(ageOf(hold.acquired_at))), h('td', {}, ticking(hold.ttl)), h('td', {}, String(limit ? hold.permits : hold.fence)));
  return [
    h('h3', {}, 'Holders'),
    h('table.queue', {},
      h('thead', {}, h('tr', {}, titles.map((title) => h('th', { scope: 'col' }, title)))),
      h('tbody', {}, holds.slice(0, HOLDS_SHOWN).map(row))),
    holds.length > HOLDS_SHOWN ? h('p.faint', {}, `and ${holds.length - HOLDS_SHOWN} more`) : '',
  ];
}
