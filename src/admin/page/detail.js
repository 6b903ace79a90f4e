// One lock: who holds it, who waits, and what can be done about it.

import * as api from './api.js';
import { ageOf } from './clock.js';
import { $, clientShown, clockTime, encoded, h, idOf, plural, shown, ticking, toast } from './dom.js';
import { holdsTable, isGroup, modeShown } from './holds.js';
import { level } from './panels.js';
import { lockUrl, navigate } from './route.js';
import { EVENTS_SHOWN, timeline } from './timeline.js';

const LEVELS = ['low', 'normal', 'high', 'critical'];
const EVERY = 1000;
const SOON = 150;

export class Detail {
  constructor(onChanged) {
    this.dialog = $('detail');
    this.onChanged = onChanged;
    this.dialog.addEventListener('close', () => this.closed());
    this.dialog.addEventListener('click', (event) => event.target === this.dialog && this.dialog.close());
  }

  /** Shows the lock, and puts its URL in the address bar. */
  visit(key, db) {
    navigate(lockUrl(key, db));
    this.open(key, db);
  }

  open(key, db) {
    this.key = key;
    this.db = db;
    this.parts = {
      outdated: h('p.banner', { hidden: !this.isOutdated }, 'Lockgate does not answer. This is the last known state.'),
      freeze: h('p.banner', { 'data-state': 'degraded', hidden: true }),
      failure: h('p.banner', { role: 'alert', hidden: true }),
      facts: h('dl.facts'),
      holds: h('div', { id: 'holds' }),
      queue: h('div'),
      history: h('div', { id: 'history' }),
      force: h('button.danger', { type: 'button', click: () => this.force() }, 'Force release …'),
    };
    this.dialog.replaceChildren(
      h('div.head', {}, h('h2', { id: 'detail-title' }, h('bdi', {}, shown(key))),
        h('button.quiet.close', { type: 'button', 'aria-label': 'Close', click: () => this.dialog.close() }, '✕')),
      this.parts.outdated, this.parts.freeze, this.parts.facts, this.parts.holds,
      h('h3', {}, 'Queue'), this.parts.queue,
      h('div.acts', {}, h('a.permalink', { href: lockUrl(key, db) }, 'Link to this lock'), this.parts.force),
      this.parts.failure,
      h('h3', {}, 'Timeline'), this.parts.history);
    this.parts.force.disabled = true;
    document.title = `${shown(key)} · Lockgate`;
    if (!this.dialog.open) this.dialog.showModal();
    clearInterval(this.timer);
    this.timer = setInterval(() => this.look(), EVERY);
    this.look();
  }

  closed() {
    // The event comes late, and another lock may have been opened since.
    if (this.dialog.open) return;
    clearInterval(this.timer);
    this.key = undefined;
    document.title = 'Lockgate';
    navigate('/');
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
    const [lock, events] = await Promise.allSettled([api.get(api.lockPath(key, db)), api.get(api.lockPath(key, db, `/history?count=${EVENTS_SHOWN}`))]);
    if (parts !== this.parts) return;
    this.loading = null;
    if (lock.reason) this.showUnknown(lock.reason);
    else this.show(lock.value);
    this.showHistory(events, lock.value?.history_since);
  }

  showUnknown(error) {
    this.parts.facts.replaceChildren(h('p.bad', {}, `The holder is unknown: ${shown(error.message)}`));
    this.parts.holds.replaceChildren();
    this.parts.queue.replaceChildren(h('p.empty', {}, 'Unknown.'));
    this.parts.force.disabled = true;
  }

  /** Replaces the timeline only if it has changed, so that text in it can be selected. */
  showHistory({ value, reason }, since) {
    const signature = JSON.stringify(value ?? reason.message);
    if (signature === this.parts.shownHistory) return;
    this.parts.shownHistory = signature;
    this.parts.history.replaceChildren(reason ? h('p.bad', {}, `The history is unknown: ${shown(reason.message)}`) : timeline(value, since));
  }

  show(told) {
    this.told = told;
    this.parts.freeze.hidden = told.frozen_by === null;
    this.parts.freeze.replaceChildren('Frozen by ', h('bdi', {}, shown(told.frozen_by)), ': ', h('bdi', {}, shown(told.frozen_reason)), '. Nobody gets this lock until it is thawed.');
    this.parts.holds.replaceChildren(...(isGroup(told) ? holdsTable(told) : []));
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
    this.parts.facts.replaceChildren(...facts.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));
    this.parts.force.disabled = !told.held;
    this.showQueue(told.queue);
  }

  showQueue(queue) {
    const place = this.parts.queue;
    const waiters = queue.filter((waiter) => waiter.owner !== null);
    const silent = queue.filter((waiter) => waiter.owner === null);
    if (!waiters.length && !silent.length) return void place.replaceChildren(h('p.empty', {}, 'No waiters.'));
    if (!place.querySelector('table')) {
      const titles = ['#', 'Owner and client', 'Waited', 'Times out in', 'Priority'].map((title) => h('th', { scope: 'col' }, title));
      place.replaceChildren(h('table.queue', {}, h('thead', {}, h('tr', {}, titles)), h('tbody')), h('div'));
    }
    replaceRows(place.querySelector('tbody'), waiters.slice(0, 200).map((waiter, index) => h('tr', { 'data-waiter': JSON.stringify([waiter.owner, waiter.node, waiter.client]) },
      h('td.number', {}, String(index + 1)), h('th', { scope: 'row' }, h('bdi', {}, shown(waiter.owner)),
        h('span.client', {}, h('bdi', {}, clientShown(waiter)), waiter.node ? ` on ${shown(waiter.node)}` : '')),
      h('td', {}, ticking(waiter.waited)), h('td', {}, waiter.deadline === null ? '–' : ticking(waiter.deadline)),
      h('td', {}, this.promoter(waiter)))));
    place.lastChild.replaceChildren(
      waiters.length > 200 ? h('p.faint', {}, `and ${waiters.length - 200} more`) : '',
      ...silent.map((waiter) => h('p.bad', {}, `Node ${shown(waiter.node)} did not answer; its waiters are missing here.`)));
  }

  promoter(waiter) {
    if (typeof waiter.owner !== 'string') return level(waiter.priority);
    return h('select', {
      'aria-label': `Priority of ${shown(waiter.owner)}`, 'data-level': waiter.priority,
      change: (event) => { const wanted = event.target.value; event.target.blur(); this.promote(waiter.owner, wanted); },
    }, LEVELS.map((name) => h('option', { value: name, selected: name === waiter.priority }, name)));
  }

  async promote(owner, wanted) {
    try {
      const { place } = await api.change('POST', api.lockPath(this.key, this.db, `/promote?owner=${encodeURIComponent(owner)}&level=${wanted}`));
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
    const next = told.frozen_by !== null ? 'It is frozen, so nobody gets it until it is thawed.'
      : waiting ? `The next of ${plural(waiting, 'waiter')} gets it at once.` : 'It has no waiters.';
    const name = h('input', { name: 'operator', value: api.operator(), maxlength: 64, autocomplete: 'name' });
    const sure = await asked({
      title: 'Force-release this lock?',
      says: [h('p', {}, h('b', {}, h('bdi', {}, shown(key))), ' will be taken from ', h('b', {}, h('bdi', {}, named(holds))), '. ', next),
      h('p.faint', {}, 'Its holder may still believe that it has the lock. Only fences protect what it writes.'),
      h('label', {}, 'Your name, for the history', name)],
      yes: 'Force release', danger: true,
    });
    if (sure === null) return;
    api.setOperator(name.value.trim());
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

/** A menu closes if it is moved, so the row that has the focus stays, and the others are put around it. */
function replaceRows(body, rows) {
  const kept = body.querySelector('tr:focus-within');
  const at = rows.findIndex((row) => row.dataset.waiter === kept?.dataset.waiter);
  if (at < 0) return void body.replaceChildren(...rows);
  [...body.children].filter((row) => row !== kept).forEach((row) => row.remove());
  [...rows[at].children].slice(0, -1).forEach((cell, column) => kept.children[column].replaceWith(cell));
  kept.before(...rows.slice(0, at));
  kept.after(...rows.slice(at + 1));
}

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

/** A question in a box of its own; resolves to what was entered (or to an empty text), to null where it was called off. */
export function asked({ title, says, yes, danger, secret }) {
  const dialog = $('ask');
  const input = secret ? h('input', { type: 'password', 'aria-label': secret, autocomplete: 'off', required: true }) : null;
  return new Promise((resolve) => {
    let answer = null;
    const form = h('form', { submit: (event) => { event.preventDefault(); answer = input?.value ?? ''; dialog.close(); } },
      h('h2', { id: 'ask-title' }, title), says, input,
      h('div.acts', {}, h('button.quiet', { type: 'button', click: () => dialog.close() }, 'Cancel'),
        h(danger ? 'button.danger' : 'button.primary', { type: 'submit' }, yes)));
    dialog.replaceChildren(form);
    dialog.addEventListener('close', () => { dialog.replaceChildren(); resolve(answer); }, { once: true });
    dialog.showModal();
    (input ?? form.querySelector('button')).focus();
  });
}

/** `refusal` is the server's reason for asking. It tells which credential this node takes. */
export function askToken(refusal = '', wasWrong = false) {
  const name = refusal.includes("upstream's password") ? 'Redis password' : 'Admin token';
  const wanted = name === 'Admin token' ? 'the configured admin_token' : 'the password with which Lockgate logs in to Redis';
  const hasNone = refusal.includes('restart Lockgate');
  return asked({
    title: name,
    says: [
      h('p', {}, hasNone ? 'Clients must log in, but this node has no admin_token. Set one, and restart it.' : `Enter ${wanted}. It is stored in this tab only.`),
      wasWrong ? h('p.bad', { role: 'alert' }, 'That was wrong. Try again.') : null,
    ],
    yes: 'Use it', secret: name,
  });
}
