// The freezes of the selected database, and the controls that begin and end one.

import * as api from './api.js';
import { nodeNow } from './clock.js';
import { asked } from './detail.js';
import { $, clockTime, encoded, h, shown, toast } from './dom.js';

const DURATIONS = [['', 'until it is thawed'], ['15m', 'for 15 minutes'], ['1h', 'for an hour'], ['12h', 'for 12 hours']];
const ALLOWED = [['', 'none'], ['critical', 'critical'], ['high', 'high and critical'], ['normal', 'all but low']];

let drawn = '';

/** Loads and draws the freezes of `db`. `onChange` is called after the user has changed one. */
export async function showFreezes(db, onChange) {
  const freezes = await api.get(`/api/freezes?db=${db}`);
  // Redrawing would take the focus from a button.
  const content = JSON.stringify([db, freezes.map(({ match, since }) => [match, since, Math.round((nodeNow() - Date.now()) / 1000)])]);
  if (content === drawn) return;
  drawn = content;
  $('freezes').hidden = freezes.length === 0;
  $('freezes').replaceChildren(...freezes.map((freeze) => freezeShown(freeze, db, onChange)));
}

function freezeShown({ match, reason, user, since, ttl, allow }, db, onChange) {
  const until = ttl < 0 ? '' : `, until ${clockTime(nodeNow() + ttl)}`;
  const allows = allow ? `; calls of priority ${allow} or higher pass` : '';
  const passes = /^[^*?[]{3}/.test(shown(match)) ? '' : '; locks of libraries that are not detected yet pass';
  const thaw = () => change('DELETE', `db=${db}&match=${encoded(match)}`, onChange);
  return h('div.banner.freeze', { 'data-state': 'degraded' },
    h('p', {}, h('bdi', {}, shown(match)), ' is frozen: ', h('bdi', {}, shown(reason)),
      h('small', {}, 'by ', h('bdi', {}, shown(user)), ` since ${clockTime(since)}${until}${allows}${passes}`)),
    h('button.quiet', { type: 'button', 'aria-label': `Thaw ${shown(match)}`, click: thaw }, 'Thaw'));
}

export async function askToFreeze(db, onChange) {
  const match = h('input', { name: 'match', placeholder: 'deploy:*', required: true, autocomplete: 'off', spellcheck: 'false' });
  const reason = h('input', { name: 'reason', required: true, autocomplete: 'off', maxlength: 256 });
  const ttl = h('select', {}, DURATIONS.map(([value, text]) => h('option', { value }, text)));
  const allow = h('select', {}, ALLOWED.map(([value, text]) => h('option', { value }, text)));
  const answer = asked({
    title: `Freeze locks in database ${db}`,
    says: [
      h('p', {}, 'Matching locks are not granted any more. Holders keep theirs, and waiters keep their positions.'),
      h('label', {}, 'Keys', match), h('label', {}, 'Reason, shown to whoever is refused', reason), h('label', {}, 'Duration', ttl),
      h('label', {}, 'Priorities that pass', allow),
    ],
    yes: 'Freeze', danger: true,
  });
  match.focus();
  if (await answer === null) return;
  const limit = ttl.value && `&ttl=${ttl.value}`;
  const allowance = allow.value && `&allow=${allow.value}`;
  await change('POST', `db=${db}&match=${encoded(match.value)}&reason=${encoded(reason.value)}${limit}${allowance}`, onChange);
}

async function change(method, query, onChange) {
  await api.change(method, `/api/freezes?${query}`).catch((error) => toast(error.message, 'bad'));
  onChange();
}
