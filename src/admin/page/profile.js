// What each family of locks costs, on all nodes. A family opens to its busiest keys, and a key to its history.

import * as api from './api.js';
import { $, h, idOf, plural, shown, time } from './dom.js';
import { put } from './panels.js';
import { eventShown } from './timeline.js';

const FAMILIES_SHOWN = 20;

const number = (count) => count.toLocaleString('en');

/** The title, field and format of each figure. */
const COLUMNS = [
  ['Grants', 'grants', number], ['Contended', 'contended', number], ['Refused', 'refused', number], ['Not granted', 'timeouts', number],
  ['Waited', 'waited', time], ['Wait, p99', 'wait_p99', time], ['Held', 'held', time], ['Hold, p99', 'hold_p99', time],
  ['Overruns', 'overruns', number], ['Overlaps', 'overlaps', number],
];

export class Profile {
  /** `onOpen` is called with a key and its database. */
  constructor(onOpen) {
    this.onOpen = onOpen;
    this.order = 'waited';
    this.expanded = new Set();
  }

  /** `order` is the figure that the families are ranked by. */
  async load(db, order) {
    this.order = order;
    const path = `/api/profile?count=${FAMILIES_SHOWN}&by=${this.order}&db=${db}`;
    // During an outage a request takes seconds, and a browser has few connections.
    if (this.loading === path) return;
    this.db = db;
    this.loading = path;
    const [{ value, reason }] = await Promise.allSettled([api.get(path)]);
    if (this.loading !== path) return;
    this.loading = null;
    this.families = value;
    this.error = reason?.message;
    this.draw();
  }

  draw() {
    put($('profile-list'), [this.db, this.order, this.families, this.error, [...this.expanded]], () => {
      if (!this.families) return h('p.bad', {}, `The profile is unknown: ${shown(this.error)}`);
      if (!this.families.length) return h('p.empty', {}, 'No lock has been used in this database since the nodes started.');
      const titles = COLUMNS.map(([title, field]) => h(this.cellKind('th', field), { scope: 'col' }, title));
      const missing = this.families[0].missing_nodes;
      return [missing ? h('p.stale', {}, `The figures of ${missing.map(shown).join(', ')} are missing.`) : '', h('table.profile', {},
        h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, 'Family'), titles)),
        h('tbody', {}, this.families.map((family) => this.rows(family))))];
    });
  }

  rows(family) {
    const id = idOf(family.pattern);
    const isExpanded = this.expanded.has(id);
    const toggle = () => {
      if (!this.expanded.delete(id)) this.expanded.add(id);
      this.draw();
    };
    const name = h('button.link.kind', { type: 'button', 'aria-expanded': String(isExpanded), click: toggle }, h('bdi', {}, shown(family.pattern)));
    return [
      h('tr', { 'data-at': id }, h('th', { scope: 'row' }, name, leaseWarning(family), family.latest_overlaps?.length && !isExpanded ? h('button.link.more', { type: 'button', click: toggle }, 'Show the overlaps') : null),
        COLUMNS.map(([, field, format]) => h(this.cellKind('td', field), {}, format(family[field])))),
      isExpanded && h('tr.busiest', { 'data-at': `keys ${id}` }, h('td', { colspan: COLUMNS.length + 1 }, this.busiestKeys(family), this.overlaps(family))),
    ];
  }

  /** A phone has room only for the figure that the families are ranked by. */
  cellKind(name, field) { return `${name}.number${field === this.order ? '' : '.optional'}`; }

  overlaps({ latest_overlaps: overlaps }) {
    if (!overlaps?.length) return null;
    return [h('h3', {}, 'Latest overlaps'), h('ol.timeline', {}, overlaps.map((overlap) => eventShown({ ...overlap, event: 'overlap' }, (key) => this.onOpen(key, this.db))))];
  }

  busiestKeys({ hottest, hottest_grants: grants }) {
    if (!hottest.length) return h('p.faint', {}, 'No key of this family is known.');
    return h('ol.line', { 'aria-label': 'Busiest keys' }, hottest.map((key, index) => h('li', { 'data-at': idOf(key) },
      h('button.link', { type: 'button', click: () => this.onOpen(key, this.db) }, h('bdi', {}, shown(key))),
      h('span.faint', {}, plural(grants[index], 'grant')))));
  }
}

/** The worst of what has happened to the family's leases. */
function leaseWarning({ overlaps, overruns, near_expiry: nearExpiry }) {
  const warning = (level, count, problem) => h(`p.warning.${level}`, {}, `${plural(count, 'hold')} ${problem}. Lengthen the lease or renew it.`);
  if (overlaps) return warning('bad', overlaps, 'went on beside the next holder');
  if (overruns) return warning('warm', overruns, 'outlasted the lease');
  return nearExpiry ? warning('warm', nearExpiry, 'used over 80 % of the lease') : null;
}
