// Everything beside the list of locks: figures, queues, deadlocks, nodes, the upstream.

import { compact } from './charts.js';
import { ageOf, nodeNow } from './clock.js';
import { $, bytes, clockTime, h, plural, say, shown, ticking, time } from './dom.js';
import { patch } from './patch.js';
import { describeQueues } from './tiles.js';

/** So many of those who are next are told with a queue. */
const NEXT_MAX = 6;

/** Brings a place up to date, unless it would be the same. */
export function put(place, signature, make) {
  const text = JSON.stringify(signature);
  if (place.dataset.shown === text) return;
  place.dataset.shown = text;
  patch(place, make());
}

export function header({ stats, nodes }) {
  mode(stats);
  say($('nodes-count'), nodes ? plural(nodes.length, 'node') + (stats.lost_nodes.length ? `, ${stats.lost_nodes.length} lost` : '') : '');
  $('grid').classList.toggle('of-one-node', nodes?.length === 1 && !stats.lost_nodes.length);
}

/** What is not all at work says so; what passed in the shadow is counted for those who decide. */
function mode({ mode, shadow }) {
  $('mode').hidden = mode === 'on';
  say($('mode'), mode === 'off' ? 'off: no queues' : 'shadow mode');
  $('t-shadow').parentElement.hidden = mode !== 'shadow' && !shadow.calls;
  say($('t-shadow'), shadow.would_wait.toLocaleString('en'));
  say($('t-shadow-more'), `${compact(shadow.polls_saved)} polls saved · ${compact(shadow.overtaken)} overtaken · ${compact(shadow.deadlocks)} deadlocks`);
}

/** `holderOf` tells the lock that a queue waits for, where it is known. */
export function queues(told, isDown, onOpen, holderOf) {
  const shownQueues = told.queues.filter((queue) => queue.next?.length).sort((a, b) => b.longest_wait - a.longest_wait);
  const none = isDown || told.silent_nodes.length || told.queues.some((queue) => !queue.next) ? 'The waiters cannot be listed right now.' : 'No lock has waiters.';
  say($('queues-count'), told.queues.length && !isDown ? `${plural(told.queue_depth, 'waiter')} ${describeQueues(told)}` : '');
  // A button that moves away under a finger gets no click.
  if ($('queue-list').querySelector('button:active')) return;
  put($('queue-list'), [none, shownQueues.map(({ key, db, waiters, next, longest_wait: longest }) => [key, db, waiters, Math.floor(longest / 1000), holderOf({ key, db })?.isFrozen, next.map((w) => [w.owner, w.priority, Math.floor(w.waited / 1000)]), holderOf({ key, db })?.ownerText])], () => {
    if (!shownQueues.length) return h('p.empty', {}, none);
    return h('ul.queues', {}, shownQueues.map((queue) => h('li', { 'data-at': `${queue.db} ${shown(queue.key)}` },
      h('button.link', { type: 'button', click: () => onOpen(queue) },
        h('bdi', {}, shown(queue.key)), queue.db ? h('span.faint', {}, ` db ${queue.db}`) : null),
      h('span.count', { title: 'waiters, and the longest wait' }, `${waitersOf(queue).toLocaleString('en')} · ${ticking(queue.longest_wait ?? 0)}`),
      heldBy(holderOf(queue)),
      h('ol.line', {}, queue.next.filter((waiter) => waiter.owner !== null).map(waiterShown),
        waitersOf(queue) > queue.next.length ? h('li.more', {}, `and ${(queue.waiters - queue.next.length).toLocaleString('en')} more`) : null))));
  });
}

const heldBy = (lock) => (lock?.isFree ? h('p.held-by', {}, 'free · frozen') : lock ? h('p.held-by', {}, 'held by ', h('bdi', {}, lock.ownerText), lock.since ? ` for ${ticking(ageOf(lock.since))}` : '', lock.isFrozen ? ' · frozen' : '') : null);

/** A short list is newer than the count. */
const waitersOf = ({ waiters, next }) => (next.length < NEXT_MAX ? next.length : waiters);

export const level = (priority) => h('span.level', { 'data-level': priority }, priority);

const waiterShown = (waiter) => h('li', { 'data-at': shown(waiter.owner) },
  level(waiter.priority), h('bdi', {}, shown(waiter.owner)), h('span.faint', {}, ticking(waiter.waited)));

/** Owners and keys in turn; where a name has an arrow in it, as it stands. */
export function cycleShown(cycle, victim) {
  const parts = cycle.split(' -> ');
  if (parts.length % 2 === 0) return h('p.cycle', {}, h('bdi', {}, shown(cycle)));
  return h('p.cycle', {}, parts.map((part, index) => [
    index ? h('span.arrow', { 'aria-hidden': 'true' }, '→') : null,
    h(index % 2 ? 'bdi.of-key' : part === victim ? 'bdi.of-owner.victim' : 'bdi.of-owner', {}, shown(part)),
  ]));
}

/** `missing` has the nodes whose deadlocks are not among those that were `found`. */
export function deadlocks(found, missing, isDown) {
  say($('deadlocks-count'), isDown ? 'this node only' : found.length ? plural(found.length, 'found', 'found') : '');
  put($('deadlock-list'), [isDown, missing, found.slice(0, 20)], () => [
    missing.length ? h('p.stale', {}, `The deadlocks of ${missing.map(shown).join(', ')} are missing.`) : null,
    !found.length ? h('p.empty', {}, isDown ? 'None on this node.' : missing.length ? 'None on the other nodes.' : 'None so far.')
      : h('ul.plain.deadlocks', {}, found.slice(0, 20).map((one) => h('li', { 'data-at': String(one.when) },
      h('p.when', {}, h('time', { datetime: new Date(one.when).toISOString() }, clockTime(one.when)),
        h('span.faint', {}, ' · victim: '), h('b', {}, h('bdi', {}, shown(one.victim))), h('span.faint', {}, ` (${String(one.policy).replace(/_/g, ' ')})`)),
      cycleShown(shown(one.cycle), shown(one.victim))))),
  ]);
}

export function nodes(told, lost) {
  const signature = told.map((node) => ({ ...node, last_seen: node.last_seen > 2000 && ticking(node.last_seen), age: ticking(ageOf(node.started_at)) }));
  put($('node-list'), [signature, lost], () => h('div.wide', {}, h('table', {},
    h('thead', {}, h('tr', {}, ['Node', 'Address', 'Version', 'Waiting calls', 'Renewed locks', 'Uptime'].map((title) => h('th', { scope: 'col' }, title)))),
    h('tbody', {}, told.map((node) => h('tr', {},
      h('th', { scope: 'row' }, h('bdi', {}, shown(node.id)), node.is_leader ? h('span.badge', { title: 'cleans up after failed nodes' }, 'leader') : null,
        node.is_self ? h('span.badge.plain', {}, 'this node') : null,
        node.last_seen > 2000 ? h('span.badge.bad', {}, `silent for ${ticking(node.last_seen)}`) : null),
      h('td', {}, shown(node.address)), h('td', {}, shown(node.version)), h('td.number', {}, node.waiters.toLocaleString('en')),
      h('td.number', {}, node.locks.toLocaleString('en')), h('td', { title: clockTime(node.started_at) }, ticking(ageOf(node.started_at))))),
    lost.map((node) => h('tr', {},
      h('th', { scope: 'row' }, h('bdi', {}, shown(node.id)), h('span.badge.bad', {}, 'lost')),
      h('td.faint', { colspan: 5 }, `missed its heartbeats at ${clockTime(node.lost_at)}`)))))));
}

const STATES = { ok: 'healthy', degraded: 'degraded', down: 'down' };

const sentence = (text) => text[0].toUpperCase() + text.slice(1);

/** The upstream's health; `null` where Lockgate itself does not answer. */
export function health(told, lostAt) {
  const state = told ? STATES[told.status] ?? told.status : 'unknown';
  say($('t-health'), told ? String(told.health_score) : 'unknown');
  say($('t-health-more'), told?.reasons?.[0]?.says ?? (told ? 'no problems' : 'Lockgate is unreachable'));
  $('t-health').parentElement.dataset.state = told?.status ?? 'down';
  say($('health-state'), state);
  const banner = $('banner');
  banner.hidden = told?.status === 'ok';
  banner.dataset.state = told?.status ?? 'down';
  if (!banner.hidden) say(banner, bannerText(told, lostAt));
  if (!told) return;
  const figures = healthFigures(told);
  put($('health-list'), [told.status, told.health_score, told.reasons, figures, told.upstreams.map(masterCells)], () => [
    h('div.score', {}, h('meter', { min: 0, max: 100, low: 50, high: 80, optimum: 100, value: told.health_score, 'aria-label': 'health score' }),
      h('b', {}, `${told.health_score} of 100`)),
    told.reasons?.length ? h('ul.reasons', {}, told.reasons.map((reason) => h('li', {}, h('span.badge.bad', {}, reason.costs ? `−${reason.costs}` : 'also'), reason.says))) : h('p.faint', {}, 'No problems.'),
    masters(told.upstreams),
    h('dl', {}, figures.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value)))),
  ]);
}

/** For a user who may not see the health: why the node is not ready, or null. */
export function readiness(problem) {
  $('banner').hidden = problem === null;
  $('banner').dataset.state = 'down';
  if (problem !== null) say($('banner'), `Lockgate is not ready: ${shown(problem)}.`);
}

/** The node answers, but does not tell its health. */
export function healthRefused(reason) {
  say($('t-health'), 'unknown');
  say($('t-health-more'), reason);
  $('t-health').parentElement.dataset.state = '';
  say($('health-state'), 'unknown');
}

/** When each unreachable master was lost. It is kept, because the banner is read aloud whenever its text changes. */
let lostAtByMaster = new Map();

function bannerText(health, lostAt) {
  if (!health) return `Lockgate at ${location.host} is unreachable since ${clockTime(lostAt)}. Showing the last known state.`;
  lostAtByMaster = new Map(health.upstreams.filter(({ unreachable_ms: ms }) => typeof ms === 'number').map(({ upstream, unreachable_ms: ms }) => {
    const [known, at] = [lostAtByMaster.get(upstream), nodeNow() - ms];
    return [upstream, Math.abs(known - at) < 2000 ? known : at];
  }));
  const outages = [...lostAtByMaster].map(([upstream, at]) => `Upstream ${shown(upstream)} is unreachable since ${clockTime(at)}. `).join('');
  const cause = outages + sentence(health.reasons[0].says.replace(outages ? /^the upstream cannot be reached: / : '', ''));
  return health.status === 'down' ? `${cause}. No locks can be granted.` : `The upstream is degraded. ${cause}.`;
}

const memoryText = ({ used, max, share }) => `${bytes(used)}${max ? ` (${Math.round(share * 100)} %)` : ''}`;

/** Address, status and measurements; the last measurements of a master that is down would mislead. */
function masterCells({ upstream, status, health_score: score, breaker, details }) {
  const { round_trip_ms: trip, memory, replication } = status === 'down' ? {} : details;
  return [shown(upstream), status, String(score), time(trip), memory ? memoryText(memory) : '–', String(replication?.replicas ?? '–'), breaker.replace('_', '-')];
}

const masters = (upstreams) => h('div.wide.masters', {}, h('table', {},
  h('thead', {}, h('tr', {}, ['Master', 'Status', 'Score', 'Round trip', 'Memory', 'Replicas', 'Breaker'].map((title) => h('th', { scope: 'col' }, title)))),
  h('tbody', {}, upstreams.map(masterCells).map(([address, status, ...cells]) => h('tr', {},
    h('th', { scope: 'row' }, address), h('td', {}, h(`span.badge.${status}`, {}, STATES[status])), cells.map((cell) => h('td', {}, cell)))))));

function healthFigures({ upstreams, pool }) {
  const distinct = (read) => [...new Set(upstreams.map(({ details }) => read(details)).filter(Boolean))].join('; ');
  const slow = upstreams.filter(({ status }) => status !== 'down').map(({ details }) => details.slow_commands).filter((count) => count !== null);
  return [
    ['Server', distinct(({ server }) => server)],
    ['Persistence', distinct(({ persistence }) => persistence && `append-only file ${persistence.append_only_file}, snapshot ${persistence.snapshot}`)],
    ['Slow commands', slow.length ? `${slow.reduce((sum, count) => sum + count)} since the last check` : ''],
    ['Clients', `${pool.clients.toLocaleString('en')}, ${plural(pool.own_links, 'dedicated connection')}`],
  ].filter(([, value]) => value);
}
