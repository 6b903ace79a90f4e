// The page: asks for the whole now and then, and hears of every change in between.

import * as api from './api.js';
import { Charts } from './charts.js';
import { ageOf, nodeNow, setNodeTime } from './clock.js';
import { Detail } from './detail.js';
import { $, plural, say, shown, timeZone, toast } from './dom.js';
import { askToFreeze, showFreezes } from './freezes.js';
import { draw as drawGraph } from './graph.js';
import { HistorySearch } from './history.js';
import { Locks, ORDERS } from './model.js';
import { copyNameWhole } from './names.js';
import * as panels from './panels.js';
import { Profile } from './profile.js';
import { readView, writeView } from './route.js';
import { areRightsKnown, enter, loadSession, may } from './session.js';
import { Table } from './table.js';
import { longestWaiting, showTiles } from './tiles.js';

const QUEUES_SHOWN = 8;
/** The whole is asked for again after so long, or after thirty times what it took. */
const RELIST_MIN = 10_000;
/** Figures are asked for so often, and so soon after something has happened. */
const LOOK_EVERY = 2000;
const LOOK_SOON = 150;
const OVERDUE_MAX = 20;
/** After so long without an answer, the page says that it is not current. */
const SILENCE_MAX = 5000;

const state = { db: readView().db, locks: new Locks(), nodes: null, scan: false, gaps: [], stream: 'again' };
const charts = new Charts();
const detail = new Detail(() => looksSoon());
const visit = (key, db) => changeView({ lock: key, db }, true);
const profile = new Profile(visit);
const historySearch = new HistorySearch(() => state.db, visit);
const table = new Table({
  onOpen: (lock) => visit(lock.key, state.db),
  onSort: (by) => {
    const isDown = state.view.sort === by ? !state.view.down : !['key', 'owner', 'node'].includes(by);
    changeView({ sort: `${isDown ? '-' : ''}${by}` });
  },
});

// ---- The list.

let isDue = false;
/** Draws the list with the next frame, however often it is called before. */
function show() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    const { locks, view } = state;
    const found = locks.view(view);
    table.sorted(view.sort, view.down);
    table.show(found, state.outage || state.lookError ? 'unknown' : state.queues?.silent_nodes.length ? 'partial' : 'complete');
    const all = locks.rows().length;
    say($('locks-count'), state.listError ? 'unknown' : found.length === all ? plural(all, 'lock') : `${found.length.toLocaleString('en')} of ${plural(all, 'lock')}`);
    $('empty').hidden = found.length > 0;
    $('to-history').hidden = found.length > 0 || !(view.search || view.owner) || !may('LOCK.HISTORY');
    const none = view.search ? "No held lock matches. A library's lock without a timeout is listed once a [[lock_keys]] rule matches it."
      : all ? 'No held lock matches.' : state.gaps.length ? 'No lock is known.' : 'No locks are held. Try: lockgate exec demo -- sleep 60';
    if (!found.length) say($('empty'), state.listError ? '' : state.isListed ? none : 'Loading …');
    const problem = state.outage === 'lockgate' ? 'Lockgate does not answer' : state.listError;
    $('stale').hidden = !problem && !state.gaps.length;
    say($('stale'), problem ? `This list may be incomplete or out of date: ${problem}`
      : `This list may be incomplete: ${state.gaps.map(shown).join('; ')}. "Scan all keys" looks for further locks.`);
    showMissing();
    say($('endless-count'), locks.endless() ? `· ${locks.endless().toLocaleString('en')}` : '');
    tiles();
  });
}

/** Says which nodes the figures lack, and if they are not current. */
function showMissing() {
  const { stats, queues, lookError, outage } = state;
  const lost = (stats?.lost_nodes ?? []).map(({ id, lost_at: at }) => `Node ${shown(id)} was lost ${Math.floor(ageOf(at) / 60_000) ? `${Math.floor(ageOf(at) / 60_000)} min ago` : 'just now'}. Its history and its part of the profile are missing.`);
  const silent = (queues?.silent_nodes ?? []).map((id) => `Node ${shown(id)} does not answer. Its waiters are missing.`);
  const notes = outage ? [] : lookError ? [`The figures are not current: ${lookError}`] : [...silent, ...lost];
  $('missing').hidden = !notes.length;
  say($('missing'), notes.join(' '));
  const stream = outage === 'lockgate' ? 'lost' : lookError && state.stream === 'live' ? 'stale' : state.stream;
  say($('live'), { live: 'live', again: 'connecting', lost: 'not connected', refused: 'no events', stale: 'not current' }[stream]);
  $('live').dataset.state = stream;
  document.body.classList.toggle('outdated', outage === 'lockgate' || Boolean(lookError));
  detail.setOutdated(outage === 'lockgate');
}

async function list() {
  const { db, locks, scan } = state;
  const gaps = new Set();
  const began = Date.now();
  const listing = locks.begins();
  for await (const page of pagesOf(db, scan)) {
    if (db !== state.db || scan !== state.scan) return 0;
    page.gaps?.forEach((gap) => gaps.add(gap));
    locks.told(page.locks, page.asked, Date.now());
    if (!state.isListed) show();
  }
  locks.ends(listing, Date.now(), gaps.size > 0);
  state.gaps = [...gaps];
  state.isListed = true;
  state.listError = null;
  show();
  return Date.now() - began;
}

async function* pagesOf(db, scan) {
  let asked = Date.now();
  for await (const page of api.locks(db, scan)) {
    yield { ...page, asked };
    asked = Date.now();
  }
}

async function listAgainAndAgain() {
  for (;;) {
    let took = 0;
    // Set first, so that a request made during the listing is not lost.
    const requested = new Promise((again) => { state.listNow = again; });
    if (!document.hidden) took = (await list().catch((error) => { state.listError = error.message; show(); })) ?? 0;
    await pause(Math.min(took, LOOK_EVERY));
    // A gap may be only a node that was slow for a moment.
    const isSilent = !state.scan && state.gaps.some((gap) => gap.endsWith('did not answer'));
    const interval = state.gaps.length ? Math.max(2 * LOOK_EVERY, isSilent ? 0 : 5 * took) : Math.max(RELIST_MIN, 30 * took);
    await Promise.race([pause(state.listError ? LOOK_EVERY : interval), requested]);
  }
}

/** Leases that are over by what was known: lengthened meanwhile, or gone. */
async function lookAtOverdue() {
  if (state.outage || state.listError) return;
  const late = state.locks.overdue(Date.now());
  if (late.length > OVERDUE_MAX) return void state.listNow?.();
  // Locks known from an event only are completed too, as far as the limit allows.
  late.push(...state.locks.incomplete(Date.now()).filter((lock) => !late.includes(lock)).slice(0, OVERDUE_MAX - late.length));
  const asked = Date.now();
  await Promise.all(late.map(async (lock) => {
    const told = await api.get(api.lockPath(lock.key, state.db)).catch((error) => (error.status === 400 ? { key: lock.key, held: 0 } : null));
    if (told) state.locks.told([told], asked, Date.now());
  }));
  if (late.length) show();
}

// ---- Figures, queues, waits, deadlocks, nodes, health.

let lastStats = null;
function tiles() {
  showTiles(state);
  if (state.stats) panels.header(state);
}

async function looks() {
  await loadFigures().then(() => { state.lookError = null; }, (error) => { state.lookError = error.message; });
  show();
}

async function loadStats() {
  const asked = Date.now();
  const stats = await api.get('/api/stats');
  setNodeTime(stats.now, asked);
  return stats;
}

/** A Redis user's permission for these cannot be checked during an outage. */
const loadWaits = (command, path) => (may(command) ? api.get(`${path}?db=${state.db}`).catch((error) => (state.outage ? [] : Promise.reject(error))) : []);

async function loadFigures() {
  showFreezes(state.db, looksSoon).catch(() => {});
  const [stats, queues, edges, cycles] = await Promise.all([
    may('LOCK.STATS') ? loadStats() : null,
    api.get(`/api/queue-status?show=${state.outage ? 0 : QUEUES_SHOWN}`),
    loadWaits('LOCK.GRAPH', '/api/graph'),
    loadWaits('LOCK.DEADLOCKS', '/api/deadlocks'),
  ]);
  const [graph, deadlocks] = [edges.filter((edge) => edge.waited !== null), cycles.filter((cycle) => cycle.when !== null)];
  Object.assign(state, { stats, queues, graph, deadlocks, nodesWithoutDeadlocks: cycles[0]?.missing_nodes ?? [] });
  if (!state.outage) state.locks.waited(queues.queues, state.db);
  panels.queues(queues, Boolean(state.outage), (queue) => visit(queue.key, queue.db), ({ key, db }) => (db === state.db ? state.locks.find(key) : undefined));
  say($('graph-count'), state.outage ? 'this node only' : graph.length ? plural(graph.length, 'wait') : '');
  drawGraph($('graph-drawn'), graph);
  panels.deadlocks(deadlocks, state.nodesWithoutDeadlocks, Boolean(state.outage));
}

async function looksAtRest() {
  if (!areRightsKnown()) await loadSession(state.db);
  if (may('LOCK.PROFILE')) profile.load(state.db, state.view.by);
  const [nodes, latency] = await Promise.all([may('LOCK.NODES') ? api.get('/api/cluster/nodes') : null, may('LOCK.STATS') ? api.get('/api/latency') : null]);
  state.nodes = nodes;
  if (nodes) panels.nodes(nodes, state.stats?.lost_nodes ?? []);
  const { wait_ms: wait, hold_ms: hold, hand_over_ms: handOver } = state.stats ?? {};
  if (latency) charts.show(latency, { wait, hold, hand_over: handOver });
}

/** Shows the health, or as much of it as the user may see. Resolves to whether the upstream is unreachable. */
async function loadHealth() {
  if (!may('LOCK.HEALTH')) {
    const problem = await api.whyNotReady();
    panels.readiness(problem);
    return problem !== null && Boolean(state.listError);
  }
  const health = await api.get('/api/health/detailed');
  panels.health(health);
  return health.status === 'down' && health.upstreams.some(({ unreachable_ms: ms }) => typeof ms === 'number');
}

async function looksAtHealth() {
  try {
    const isOutage = await loadHealth();
    if (state.outage === 'lockgate') state.listNow?.();
    Object.assign(state, { outage: isOutage ? 'upstream' : null, lostAt: null });
  } catch (error) {
    if (error instanceof api.Refused) panels.healthRefused(error.message);
    else isUnreachable();
  }
  show();
}

function isUnreachable() {
  Object.assign(state, { outage: 'lockgate', lostAt: state.lostAt ?? nodeNow() - api.silence() });
  panels.health(null, state.lostAt);
  show();
}

let isPolling = false;
/** Requests to a node that hangs would pile up. */
async function polls() {
  if (document.hidden) return;
  looksSoon();
  if (isPolling) return;
  isPolling = true;
  await Promise.allSettled([looksAtHealth(), looksAtRest()]);
  isPolling = false;
}

let soon = null;
let isLooking = false;
function looksSoon() {
  soon ??= setTimeout(async () => {
    soon = null;
    if (isLooking) return looksSoon();
    isLooking = true;
    await looks();
    isLooking = false;
  }, LOOK_SOON);
}

/** Each second: what ticks is drawn, and grants are counted. */
function passes() {
  if (document.hidden) return;
  if (api.silence() > SILENCE_MAX) isUnreachable();
  table.draw();
  lookAtOverdue();
  const stats = state.stats;
  if (!stats || state.outage === 'lockgate') return;
  const now = performance.now();
  if (lastStats && stats !== lastStats.stats) {
    const seconds = (now - lastStats.at) / 1000;
    state.rate = Math.max(0, (stats.successful_acquires - lastStats.stats.successful_acquires) / seconds);
  }
  if (!lastStats || stats !== lastStats.stats) lastStats = { stats, at: now };
  charts.passed(Math.round(state.rate ?? 0), state.outage ? null : state.queues.queue_depth);
  tiles();
}

// ---- Events.

const BREAKER = { open: 'is unreachable', half_open: 'is recovering', closed: 'has recovered' };

/** Nodes that come and go, servers that are away, and events that nobody can tell any more. */
function happensBesideLocks(event) {
  if (event.event === 'dropped') return void state.listNow?.();
  if (event.event === 'breaker') {
    toast(`The upstream ${shown(event.upstream)} ${BREAKER[event.state]}.`, event.state === 'open' ? 'bad' : undefined);
    return void looksAtHealth();
  }
  if (event.event === 'reclaimed') {
    const counts = `${event.restored} restored, ${event.conflicts} lost to other holders`;
    toast(`Node ${shown(event.node)} restored its locks on ${shown(event.upstream)}: ${counts}.`, event.conflicts > 0 ? 'bad' : undefined);
    // A list from before the recovery lacks the locks that it has restored.
    state.listNow?.();
    return void looksAtHealth();
  }
  toast(`Node ${shown(event.peer)} ${event.event === 'node_up' ? 'joined' : 'left'}.`);
  state.listNow?.();
  looksAtRest().catch(() => {});
}

function heard(events) {
  const now = Date.now();
  let hasChanged = false;
  for (const event of events) {
    if (event.key === null) {
      happensBesideLocks(event);
      continue;
    }
    if (event.event === 'deadlock') toast(`Deadlock: ${shown(event.cycle ?? event.key)}`, 'bad');
    if (event.db === state.db) hasChanged = state.locks.happens(event, now) || hasChanged;
    if (detail.concerns(event)) detail.lookSoon();
  }
  if (hasChanged) show();
  looksSoon();
}

function isLive(how) {
  state.stream = how;
  showMissing();
  // What happened meanwhile was not heard.
  if (how === 'live') {
    state.listNow?.();
    looksSoon();
  } else if (how !== 'again') {
    state.listNow?.();
    looksAtHealth();
  }
}

// ---- What people do.

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function changeView(changes, isStep) {
  writeView(changes, isStep);
  followUrl();
}

/** Presses the button of `group` that has the `wanted` value, or else its first. Returns that button's value. */
function pressChip(group, wanted) {
  const chips = [...document.querySelectorAll(`[data-${group}]`)];
  const pressed = chips.find((chip) => chip.dataset[group] === wanted) ?? chips[0];
  chips.forEach((chip) => chip.setAttribute('aria-pressed', chip === pressed));
  return pressed.dataset[group];
}

/** Shows what the URL names. Every control changes the view through it, so a reload or a link gives the same. */
function followUrl() {
  const url = readView();
  const before = state.view;
  const sort = url.sort.replace(/^-/, '');
  state.view = {
    search: url.search, owner: url.owner, which: pressChip('which', url.which), by: pressChip('by', url.by),
    sort: Object.hasOwn(ORDERS, sort) ? sort : 'waiters', down: url.sort.startsWith('-'),
  };
  for (const name of ['search', 'owner', 'db']) if ($(name).value.trim() !== String(url[name])) $(name).value = url[name];
  if (['search', 'owner', 'which'].some((name) => state.view[name] !== before?.[name])) $('scroll').scrollTop = 0;
  if (url.db !== state.db) selectDb(url.db);
  else if (before && state.view.by !== before.by) profile.load(state.db, state.view.by);
  if (Boolean(url.scan) !== state.scan) {
    state.scan = !state.scan;
    $('scan').setAttribute('aria-pressed', state.scan);
    state.listNow?.();
  }
  historySearch.follow(url);
  if (url.lock === undefined) $('detail').close();
  else detail.open(url.lock, url.db);
  show();
}

async function selectDb(db) {
  Object.assign(state, { db, locks: new Locks(), isListed: false });
  state.listNow?.();
  await loadSession(db).catch(() => {});
  looksSoon();
  looksAtRest().catch(() => {});
}

function wire() {
  window.addEventListener('popstate', followUrl);
  document.addEventListener('copy', copyNameWhole);
  for (const name of ['search', 'owner']) $(name).addEventListener('input', (event) => changeView({ [name]: event.target.value.trim() }));
  $('search').addEventListener('keydown', (event) => { if (event.key === 'ArrowDown') { event.preventDefault(); $('scroll').focus(); table.choose(0); } });
  $('db').addEventListener('change', (event) => changeView({ db: Math.max(0, Number.parseInt(event.target.value, 10) || 0) }));
  $('scan').addEventListener('click', () => changeView({ scan: state.scan ? '' : '1' }));
  $('t-wait').addEventListener('click', () => {
    const queue = longestWaiting(state.queues);
    if (queue) visit(queue.key, queue.db);
  });
  $('to-history').addEventListener('click', () => historySearch.searchLikeList(state.view));
  for (const group of ['which', 'by']) {
    for (const chip of document.querySelectorAll(`[data-${group}]`)) chip.addEventListener('click', () => changeView({ [group]: chip.dataset[group] }));
  }
  document.addEventListener('keydown', (event) => {
    if (event.key === '/' && !/^(INPUT|SELECT|TEXTAREA)$/.test(event.target.tagName) && !document.querySelector('dialog[open]')) {
      event.preventDefault();
      $('search').focus();
    }
  });
  $('theme').addEventListener('click', () => {
    const root = document.documentElement;
    const isDark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
    root.dataset.theme = isDark ? 'light' : 'dark';
    try { localStorage.setItem('lockgate-theme', root.dataset.theme); } catch { /* For this time only, then. */ }
    charts.redraw();
  });
  matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => charts.redraw());
  $('freeze').addEventListener('click', () => askToFreeze(state.db, looksSoon));
  document.addEventListener('visibilitychange', () => { if (!document.hidden) { api.excuseSilence(); state.listNow?.(); looksSoon(); } });
}

say($('zone'), `All times are local: ${timeZone()}.`);
await enter(state.db);
api.excuseSilence();
wire();
followUrl();
api.listen({ onEvents: heard, onState: isLive });
listAgainAndAgain();
looks().then(() => looksAtRest().catch(() => {}));
looksAtHealth();
setInterval(passes, 1000);
setInterval(polls, LOOK_EVERY);
