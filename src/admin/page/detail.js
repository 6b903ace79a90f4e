// One lock: who holds it, who waits, and what can be done about it.

import * as api from './api.js';
import { ageOf } from './clock.js';
import { $, asked, clientShown, clockTime, encoded, h, idOf, plural, shown, ticking, toast } from './dom.js';
import { holdsTable, isGroup, modeShown } from './holds.js';
import { level } from './panels.js';
import { patch } from './patch.js';
import { lockUrl, writeView } from './route.js';
import { commandsFor, isAnonymous, may } from './session.js';
import { EventPages, timeline } from './timeline.js';

const LEVELS = ['low', 'normal', 'high', 'critical'];
const EVERY = 1000;
const SOON = 150;
/** So many more waiters are shown at a time, so that the timeline stays within reach. */
const WAITERS_PER_STEP = 20;
const NO_LOCK_HINT = 'Lockgate takes this key for data, so it does not show its value. If it is a lock without a timeout, such as one of redis-py, '
  + 'add a [[lock_keys]] rule that matches it. Then it is listed, and can be released here.';

export class Detail {
  constructor(onChanged) {
    this.dialog = $('detail');
    this.onChanged = onChanged;
    this.dialog.addEventListener('close', () => this.closed());
    this.dialog.addEventListener('click', (event) => event.target === this.dialog && this.dialog.close());
  }

  open(key, db) {
    if (this.dialog.open && this.concerns({ key, db })) return;
    Object.assign(this, { key, db, told: null, commands: [], pollers: new Set(), waitersShown: WAITERS_PER_STEP });
    const parts = {
      outdated: h('p.banner', { hidden: !this.isOutdated }, 'Lockgate does not answer. This is the last known state.'),
      freeze: h('p.banner', { 'data-state': 'degraded', hidden: true }),
      failure: h('p.banner', { role: 'alert', hidden: true }),
      facts: h('dl.facts'),
      holds: h('div', { id: 'holds' }),
      queue: h('div'),
      history: h('div', { id: 'history' }),
      force: h('button.danger', { type: 'button', disabled: true, hidden: true, click: () => this.force() }, 'Force release …'),
    };
    this.parts = parts;
    this.events = new EventPages((range) => api.get(api.lockPath(key, db, `/history?${range}`)), undefined, () => parts === this.parts && this.showHistory());
    this.dialog.replaceChildren(
      h('div.head', {}, h('h2', { id: 'detail-title' }, h('bdi', {}, shown(key))),
        h('button.quiet.close', { type: 'button', 'aria-label': 'Close', click: () => this.dialog.close() }, '✕')),
      parts.outdated, parts.freeze, parts.facts,
      h('div.acts', {}, h('a.permalink', { href: lockUrl(key, db) }, 'Link to this lock'), parts.force),
      parts.failure, parts.holds,
      h('h3', {}, 'Queue'), parts.queue,
      may('LOCK.HISTORY') ? h('h3', {}, 'Timeline') : '', parts.history);
    document.title = `${shown(key)} · Lockgate`;
    if (!this.dialog.open) this.dialog.showModal();
    clearInterval(this.timer);
    this.timer = setInterval(() => this.look(), EVERY);
    commandsFor('key', key, db).then((commands) => {
      if (parts !== this.parts) return;
      this.commands = commands;
      parts.force.hidden = !commands.includes('LOCK.FORCE');
      if (this.told) this.show(this.told);
    });
    this.look();
  }

  closed() {
    // The event comes late, and another lock may have been opened since.
    if (this.dialog.open) return;
    clearInterval(this.timer);
    this.key = undefined;
    document.title = 'Lockgate';
    writeView({ lock: undefined }, true);
  }

  setOutdated(isOutdated) {
    this.isOutdated = isOutdated;
    if (this.parts) this.parts.outdated.hidden = !isOutdated;
  }

  /** Stays until the next change, unlike a toast. */
  showFailure(what, error) {
    const { failure } = this.parts;
    failure.hidden = !error;
    if (!error) return;
    failure.textContent = `${what}: ${shown(error.message)}`;
    failure.scrollIntoView({ block: 'nearest' });
    toast(error.message, 'bad');
  }

  concerns(event) { return this.key !== undefined && idOf(event.key) === idOf(this.key) && event.db === this.db; }

  lookSoon() {
    this.soon ??= setTimeout(() => { this.soon = null; this.look(); }, SOON);
  }

  async look() {
    // During an outage a request takes seconds, and a browser has few connections.
    if (this.key === undefined || document.hidden || this.loading === this.parts) return;
    const { key, db, parts } = this;
    this.loading = parts;
    const [lock] = await Promise.allSettled([api.get(api.lockPath(key, db)), may('LOCK.HISTORY') && this.events.loadLatest()]);
    if (parts !== this.parts) return;
    this.loading = null;
    if (lock.reason) this.showUnknown(lock.reason);
    else this.show(lock.value);
    if (may('LOCK.HISTORY')) this.showHistory();
  }

  showUnknown(error) {
    this.told = null;
    patch(this.parts.facts, isNoLock(error) ? h('p.whole', {}, NO_LOCK_HINT) : h('p.bad.whole', {}, `The holder is unknown: ${shown(error.message)}`));
    patch(this.parts.holds);
    patch(this.parts.queue, h('p.empty', {}, 'Unknown.'));
    this.parts.force.disabled = true;
  }

  showHistory() {
    const { error, events } = this.events;
    patch(this.parts.history, !error || events.length ? timeline(this.events, this.told?.history_since)
      : isNoLock(error) ? h('p.empty', {}, 'Unknown.') : h('p.bad', {}, `The history is unknown: ${shown(error.message)}`));
  }

  show(told) {
    this.told = told;
    this.parts.freeze.hidden = told.frozen_by === null;
    patch(this.parts.freeze, 'Frozen by ', h('bdi', {}, shown(told.frozen_by)), ': ', h('bdi', {}, shown(told.frozen_reason)), '. Until it is thawed, only calls that the freeze allows get this lock.');
    patch(this.parts.holds, isGroup(told) ? holdsTable(told) : []);
    const facts = isGroup(told)
      ? [['Mode', modeShown(told)], ['Holders', String(told.holders)], ['Longest lease left', ticking(told.ttl)]]
      : told.held
      ? [[told.owners.length > 1 ? plural(told.owners.length, 'holder') : 'Holder', told.owners.map((owner) => h('p', {}, h('bdi', {}, shown(owner))))],
        ['Client', told.client ? h('bdi', {}, shown(told.client)) : 'unknown (not taken through a running node)'],
        ...(told.client_gone ? [['Client is gone', h('b.bad', {}, `no connection from its address for ${ticking(told.client_gone)}`)]] : []),
        ['Client name', h('bdi', {}, shown(told.client_name) || '–')], ['User', h('bdi', {}, shown(told.user) || '–')],
        ['Held for', told.acquired_at ? `${ticking(ageOf(told.acquired_at))}, since ${clockTime(told.acquired_at)}` : 'unknown'],
        ['Lease left', told.ttl < 0 ? h('b.bad', {}, 'no expiry: stays locked if the holder crashes') : ticking(told.ttl)],
        ['Fence', told.fence ?? 'none'], ['Priority', told.priority ? level(told.priority) : '–'],
        ['Granted by', told.node ? shown(told.node) : '–'],
        ['Meta', told.meta ? h('bdi', {}, shown(told.meta)) : '–']]
      : [['Holder', 'none']];
    patch(this.parts.facts, facts.map(([name, value]) => h('div', { 'data-at': name }, h('dt', {}, name), h('dd', {}, value))));
    this.parts.force.disabled = !told.held;
    this.showQueue(told.queue);
  }

  showQueue(queue) {
    const place = this.parts.queue;
    const waiters = queue.filter((waiter) => waiter.owner !== null);
    const silent = queue.filter((waiter) => waiter.owner === null);
    if (!waiters.length && !silent.length) return void patch(place, h('p.empty', {}, 'No waiters.'));
    const titles = ['#', 'Owner and client', 'Waited', 'Times out in', 'Priority'].map((title) => h('th', { scope: 'col' }, title));
    const rows = waiters.slice(0, this.waitersShown).map((waiter, index) => h('tr', { 'data-at': JSON.stringify([waiter.owner, waiter.node]) },
      h('td.number', {}, String(index + 1)), h('th', { scope: 'row' }, h('bdi', {}, shown(waiter.owner)),
        h('span.client', {}, h('bdi', {}, clientShown(waiter)), waiter.node ? ` on ${shown(waiter.node)}` : '')),
      h('td', {}, ticking(waiter.waited)), h('td', {}, waiter.deadline === null ? '–' : ticking(waiter.deadline)),
      h('td', {}, h('div.controls', {}, this.controls(waiter)))));
    const showMore = () => { this.waitersShown += 10 * WAITERS_PER_STEP; this.showQueue(queue); };
    patch(place,
      h('table.queue', {}, h('thead', {}, h('tr', {}, titles)), h('tbody', {}, rows)),
      waiters.length > rows.length ? h('button.link.more', { type: 'button', click: showMore }, `Show more of the ${plural(waiters.length, 'waiter')}`) : null,
      waiters.some((waiter) => this.isPoller(waiter)) ? h('p.faint', {}, 'A library that polls is served in order of arrival, and only its program can stop it.') : null,
      silent.map((waiter) => h('p.bad', {}, `Node ${shown(waiter.node)} did not answer; its waiters are missing here.`)));
  }

  /** A poller has a deadline only while its retry is delayed, so it is remembered. */
  isPoller({ owner, deadline }) {
    if (deadline === null) this.pollers.add(JSON.stringify(owner));
    return this.pollers.has(JSON.stringify(owner));
  }

  controls(waiter) {
    if (this.isPoller(waiter)) return h('span.faint', {}, 'polls');
    const { owner, priority } = waiter;
    const menu = () => h('select', {
      'aria-label': `Priority of ${shown(owner)}`, 'data-level': priority,
      change: (event) => { const wanted = event.target.value; event.target.blur(); this.promote(owner, wanted); },
    }, LEVELS.map((name) => h('option', { value: name, selected: name === priority }, name)));
    return [
      this.commands.includes('LOCK.PROMOTE') ? menu() : level(priority),
      this.commands.includes('LOCK.CANCEL') && h('button.link.cancel', { type: 'button', 'aria-label': `Cancel the wait of ${shown(owner)}`, click: () => this.cancel(owner) }, 'Cancel …'),
    ];
  }

  async cancel(owner) {
    const { key, db } = this;
    const isCancelled = await asked({
      title: 'Cancel this wait?',
      says: h('p', {}, h('b', {}, h('bdi', {}, shown(owner))), ' leaves the queue of ', h('b', {}, h('bdi', {}, shown(key))), ' without the lock.'),
      yes: 'Cancel the wait', no: 'Let it wait', danger: true, failure: 'The wait was not cancelled',
      act: () => api.change('POST', api.lockPath(key, db, `/cancel?owner=${encoded(owner)}`)),
    });
    if (isCancelled) toast(`The wait of ${shown(owner)} was cancelled.`);
    this.look();
    this.onChanged();
  }

  async promote(owner, wanted) {
    try {
      const { place } = await api.change('POST', api.lockPath(this.key, this.db, `/promote?owner=${encoded(owner)}&level=${wanted}`));
      toast(`${shown(owner)} now has priority ${wanted}, position ${place}.`);
      this.showFailure();
    } catch (error) {
      this.showFailure('The priority was not changed', error);
    }
    this.look();
    this.onChanged();
  }

  async force() {
    const { key, db, told } = this;
    const waiting = told.queue.filter((waiter) => waiter.owner !== null).length;
    const holds = isGroup(told) ? told.holds : told.owners.map((owner) => ({ owner, fence: told.fence }));
    const named = (some) => (some.length === 1 ? shown(some[0].owner) : plural(some.length, 'holder'));
    const next = told.frozen_by !== null ? 'It is frozen, so only calls that the freeze allows get it.'
      : waiting ? `The next of ${plural(waiting, 'waiter')} gets it at once.` : 'It has no waiters.';
    const name = h('input', { name: 'operator', value: api.operator(), maxlength: 64, autocomplete: 'name' });
    const sure = await asked({
      title: 'Force-release this lock?',
      says: [h('p', {}, h('b', {}, h('bdi', {}, shown(key))), ' will be taken from ', h('b', {}, h('bdi', {}, named(holds))), '. ', next),
      h('p.faint', {}, 'Its holder may still believe that it has the lock. Only fences protect what it writes.'),
      isAnonymous() ? h('label', {}, 'Your name, for the history', name) : null],
      yes: 'Force release', danger: true,
    });
    if (!sure) return;
    api.setOperator(isAnonymous() ? name.value.trim() : '');
    try {
      const ended = [];
      for (const hold of holds) if (await endHold(key, db, hold)) ended.push(hold);
      if (!ended.length) throw new Error('The holder has changed; nothing was released.');
      toast(`${shown(key)} was taken from ${named(ended)}.`);
      this.showFailure();
    } catch (error) {
      this.showFailure('The force release failed', error);
    }
    if (this.key !== undefined) this.look();
    this.onChanged();
  }
}

const isNoLock = (error) => error.message.includes('is not a lock');

/** Resolves to whether the hold still existed. The server decides that, because the lock can change hands while the user is asked. */
async function endHold(key, db, { owner, fence }) {
  try {
    await api.change('DELETE', api.lockPath(key, db, `?owner=${encoded(owner)}${fence ? `&fence=${fence}` : ''}`));
    return true;
  } catch (error) {
    if (error.status === 404) return false;
    throw error;
  }
}
