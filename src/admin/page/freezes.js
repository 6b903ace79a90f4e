// The freezes of the selected database, and the controls that begin and end one.

import * as api from './api.js';
import { nodeNow } from './clock.js';
import { $, asked, clockTime, encoded, h, idOf, plural, shown } from './dom.js';
import { patch } from './patch.js';
import { commandsFor, may } from './session.js';

const DURATIONS = [['', 'until it is thawed'], ['15m', 'for 15 minutes'], ['1h', 'for an hour'], ['12h', 'for 12 hours']];
const ALLOWED = [['', 'none'], ['critical', 'critical'], ['high', 'high and critical'], ['normal', 'all but low']];

/** By `freezeId`: whether the user may thaw it, when it ends, and why the latest thaw has failed. */
let known = new Map();

const freezeId = ({ match, since }, db) => `${db} ${since} ${idOf(match)}`;

/** Loads and draws the freezes of `db`. `onChange` is called after the user has changed one. */
export async function showFreezes(db, onChange) {
  const freezes = may('LOCK.FREEZES') ? await api.get(`/api/freezes?db=${db}`) : [];
  const describe = async (freeze) => known.get(freezeId(freeze, db)) ?? {
    mayThaw: may('LOCK.THAW') && (await commandsFor('match', freeze.match, db)).includes('LOCK.THAW'),
  };
  known = new Map(await Promise.all(freezes.map(async (freeze) => [freezeId(freeze, db), await describe(freeze)])));
  $('freezes').hidden = freezes.length === 0;
  patch($('freezes'), freezes.map((freeze) => freezeShown(freeze, db, onChange)));
}

function freezeShown(freeze, db, onChange) {
  const { match, reason, user, since, ttl, waiters, allow } = freeze;
  const state = known.get(freezeId(freeze, db));
  // The banner is read aloud whenever its text changes, so round trips must not move its end.
  if (!(Math.abs(state.endsAt - nodeNow() - ttl) < 2000)) state.endsAt = nodeNow() + ttl;
  const until = ttl < 0 ? '' : `, until ${clockTime(state.endsAt)}`;
  const allows = allow ? `; calls of priority ${allow} or higher pass` : '';
  const passes = /^[^*?[]{3}/.test(shown(match)) ? '' : '; locks of libraries that are not detected yet pass';
  const thaw = async () => {
    state.failure = await api.change('DELETE', `/api/freezes?db=${db}&match=${encoded(match)}`).then(() => null, (error) => error.message);
    onChange();
  };
  return h('div.banner.freeze', { 'data-state': 'degraded', 'data-at': freezeId(freeze, db) },
    h('p', {}, h('bdi', {}, shown(match)), ' is frozen: ', h('bdi', {}, shown(reason)),
      h('small', {}, waiters ? `${plural(waiters, 'call waits', 'calls wait')} · ` : '', 'by ', h('bdi', {}, shown(user)), ` since ${clockTime(since)}${until}${allows}${passes}`),
      state.failure ? h('small.bad', { role: 'alert' }, `The thaw failed: ${shown(state.failure)}`) : null),
    state.mayThaw ? h('button.quiet', { type: 'button', 'aria-label': `Thaw ${shown(match)}`, click: thaw }, 'Thaw') : null);
}

export async function askToFreeze(db, onChange) {
  const match = h('input', { name: 'match', placeholder: 'deploy:*', required: true, autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false' });
  const reason = h('input', { name: 'reason', required: true, autocomplete: 'off', maxlength: 256 });
  const ttl = h('select', {}, DURATIONS.map(([value, text]) => h('option', { value }, text)));
  const allow = h('select', {}, ALLOWED.map(([value, text]) => h('option', { value }, text)));
  const options = () => `${ttl.value && `&ttl=${ttl.value}`}${allow.value && `&allow=${allow.value}`}`;
  await asked({
    title: `Freeze locks in database ${db}`,
    says: [
      h('p', {}, 'Matching locks are not granted any more. Holders keep theirs, and waiters keep their positions.'),
      h('label', {}, 'Keys', match), h('label', {}, 'Reason, shown to whoever is refused', reason), h('label', {}, 'Duration', ttl),
      h('label', {}, 'Priorities that pass', allow),
    ],
    yes: 'Freeze', danger: true, failure: 'The freeze failed',
    act: () => api.change('POST', `/api/freezes?db=${db}&match=${encoded(match.value.trim())}&reason=${encoded(reason.value)}${options()}`),
  });
  onChange();
}
