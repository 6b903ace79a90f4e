// The summary tiles. Each says whose figure it shows, and shows a figure that cannot be known as unknown.

import { compact } from './charts.js';
import { ageOf } from './clock.js';
import { $, plural, say, shown, ticking, time } from './dom.js';

/** The most deadlocks that the API lists. */
const DEADLOCKS_MAX = 100;
const UNKNOWN = 'unknown';

const number = (count) => count.toLocaleString('en');

function setTile(name, figure, note, isWarning = false) {
  const tile = $(`t-${name}`).parentElement;
  say($(`t-${name}`), figure);
  say($(`t-${name}-more`), note || '\u00a0');
  $(`t-${name}-more`).title = note;
  tile.classList.toggle('warm', isWarning);
  tile.classList.toggle('unknown', figure === UNKNOWN);
}

/** `outage` is `'upstream'` or `'lockgate'` while that is unreachable. */
export function showTiles(state) {
  if (state.outage === 'lockgate' || (state.lookError && !state.outage)) {
    for (const name of ['held', 'waiting', 'rate', 'wait', 'deadlocks']) setTile(name, UNKNOWN, '');
    return;
  }
  showLocks(state);
  if (!state.queues) return;
  showWaiters(state);
  showLongestWait(state);
  showDeadlocks(state);
  if (state.stats) showRate(state);
}

function showLocks({ locks, isListed, listError, outage, gaps }) {
  const [held, endless] = [locks.byId.size, locks.endless()];
  if (listError || outage) setTile('held', UNKNOWN, isListed ? `${number(held)} when last listed` : 'cannot be listed');
  else if (!isListed) setTile('held', held ? `${number(held)}+` : '–', 'loading');
  else if (gaps.length) setTile('held', `${number(held)}+`, 'the list may be incomplete', true);
  else setTile('held', number(held), endless ? `${number(endless)} without expiry` : 'all with an expiry', endless > 0);
}

function showWaiters({ stats, queues, outage }) {
  const silent = queues.silent_nodes;
  if (outage) setTile('waiting', UNKNOWN, stats ? `${number(stats.queue_depth)} on this node` : '');
  else if (silent.length) setTile('waiting', `${number(queues.queue_depth)}+`, `no answer from ${silent.map(shown).join(', ')}`, true);
  else setTile('waiting', number(queues.queue_depth), describeQueues(queues));
}

/** What follows the number of waiters, in which standbys do not count. */
export function describeQueues({ queues }) {
  const contended = queues.filter(({ waiters, standbys = 0 }) => waiters > standbys);
  const standbys = queues.reduce((sum, queue) => sum + (queue.standbys ?? 0), 0);
  return `for ${plural(contended.length, 'key')}${standbys ? ` · ${plural(standbys, 'standby')}` : ''}`;
}

function showDeadlocks({ stats, deadlocks, nodesWithoutDeadlocks: missing, outage }) {
  if (outage) return setTile('deadlocks', UNKNOWN, stats ? `${number(stats.deadlocks)} on this node` : '');
  const isPartial = deadlocks.length >= DEADLOCKS_MAX || missing.length > 0;
  const latest = deadlocks.length ? `latest ${time(Math.max(1000, ageOf(deadlocks[0].when)))} ago` : '';
  return setTile('deadlocks', `${deadlocks.length}${isPartial ? '+' : ''}`, missing.length ? `without ${missing.map(shown).join(', ')}` : latest, isPartial || deadlocks.length > 0);
}

/** The queue with the longest wait, if there is one. */
export const longestWaiting = (told) => told?.queues.reduce((most, queue) => ((queue.longest_wait ?? -1) > (most?.longest_wait ?? -1) ? queue : most), null);

/** The waits that are still going on. A percentile has only those that have ended, so it stays low while a lock is stuck. */
function showLongestWait({ stats, queues, outage }) {
  const ended = !stats ? '' : stats.wait_ms.count ? `past waits here: p95 ${time(stats.wait_ms.p95)}` : 'no past waits here';
  const note = stats?.timeouts ? `${compact(stats.timeouts)} timed out · ${ended}` : ended;
  const queue = outage ? null : longestWaiting(queues);
  const isPartial = queues.silent_nodes.length > 0;
  const longest = queue?.longest_wait ?? 0;
  $('t-wait').disabled = !queue;
  if (outage) setTile('wait', UNKNOWN, note);
  else if (!queue && !isPartial) setTile('wait', 'none', note);
  else setTile('wait', `${longest < 1000 ? time(longest) : ticking(longest)}${isPartial ? '+' : ''}`, queue ? `for ${shown(queue.key)}` : note);
}

function showRate({ stats, rate }) {
  setTile('rate', rate === undefined ? '–' : compact(rate), `${compact(stats.successful_acquires)} total · ${compact(stats.refused)} refused`);
}
