// Who is signed in, what that user may do, and the sign-in and sign-out.

import * as api from './api.js';
import { setNodeTime } from './clock.js';
import { $, asked, encoded, h, say, shown } from './dom.js';

/** @typedef {string | { base64: string }} Bytes */
/** @typedef {{ user: Bytes | null, has_all_rights: boolean, commands: string[] | null, node: string, now: number }} Session */

/** These only read, so the page tries them while the upstream cannot say what the user may do. */
const READS = ['LOCK.LIST', 'LOCK.INFO', 'LOCK.HISTORY', 'LOCK.PROFILE', 'LOCK.STATS', 'LOCK.HEALTH', 'LOCK.NODES', 'LOCK.FREEZES'];
const RETRY_MS = 2000;

/** @type {Session} */
let session = { user: null, has_all_rights: false, commands: [], node: '', now: 0 };

/** @param {string} command */
export const may = (command) => (session.commands ?? READS).includes(command);

export const areRightsKnown = () => session.commands !== null;

/** Whether changes are recorded under no name of their own. */
export const isAnonymous = () => session.user === null || session.user === '(admin)';

/**
 * The commands with which the user may change one key or pattern. If that is unknown, the server decides when it gets the change.
 * @param {'key' | 'match'} kind
 * @param {Bytes} name
 * @param {number} db
 * @returns {Promise<string[]>}
 */
export async function commandsFor(kind, name, db) {
  const answer = session.has_all_rights ? null : await api.get(`/api/session?db=${db}&${kind}=${encoded(name)}`).catch(() => null);
  return answer?.commands ?? session.commands ?? [];
}

/**
 * Learns the user's rights in `db`, and hides what it may not use.
 * @param {number} db
 */
export async function loadSession(db) {
  const askedAt = Date.now();
  try {
    session = await api.get(`/api/session?db=${db}`);
  } catch (error) {
    // The user may not select this database, which the list of locks will say.
    if (error.status !== 403) throw error;
    session = { ...await api.get('/api/session'), commands: [] };
  }
  setNodeTime(session.now, askedAt);
  say($('node'), shown(session.node));
  say($('user'), session.user === '(admin)' ? 'administrator' : shown(session.user));
  say($('sign'), session.user === null ? 'Sign in' : 'Sign out');
  for (const element of document.querySelectorAll('[data-needs]')) element.hidden = !may(element.dataset.needs);
}

/**
 * Resolves once the node has let the user in.
 * @param {number} db
 */
export async function enter(db) {
  for (;;) {
    try {
      await loadSession(db);
      break;
    } catch (error) {
      if (error.status === 401 || error.status === 403) {
        await askToSignIn(api.hasCredential() ? 'You were signed out, because the password is no longer accepted.' : '', error.message);
        continue;
      }
      say($('entry'), `${error.message}. Trying again …`);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
  document.body.classList.remove('signed-out');
  // Loading the page again also removes all that the previous user has seen.
  api.onSignedOut(() => location.reload());
  $('sign').addEventListener('click', async () => {
    if (session.user !== null) api.setCredential(null);
    else if (!await askToSignIn('')) return;
    location.reload();
  });
}

/**
 * @param {string} notice
 * @param {string} [refusal] why the node wants a credential. With it, the question cannot be called off.
 * @returns {Promise<boolean>}
 */
function askToSignIn(notice, refusal) {
  api.setCredential(null);
  const takesUsers = !refusal?.includes('admin_token as') || refusal.includes("user's name");
  const secret = refusal?.includes("upstream's password") ? 'the password with which Lockgate logs in to Redis' : 'the admin_token';
  const hasNoToken = refusal?.includes('restart Lockgate');
  const name = h('input', { name: 'username', autocomplete: 'username', autocapitalize: 'none', spellcheck: 'false' });
  const password = h('input', { name: 'password', type: 'password', autocomplete: 'current-password', required: true });
  const forAllRights = hasNoToken ? 'This node has no admin_token.' : `For all rights, leave the name empty and enter ${secret}.`;
  return asked({
    title: 'Sign in',
    says: [
      notice ? h('p.bad', {}, notice) : null,
      h('p', {}, takesUsers ? `Use the name and password with which you connect to Lockgate. ${forAllRights}` : `Enter ${secret}.`),
      takesUsers ? h('label', {}, 'User', name) : null,
      h('label', {}, 'Password or token', password),
    ],
    yes: 'Sign in',
    isRequired: refusal !== undefined,
    act: () => api.signIn(name.value.trim(), password.value),
  });
}
