// The page of the admin server, driven as a person would: node page.mjs PORT WHAT ADMIN TOKEN UPSTREAM_PID [PEER_PORT PEER_PID PID]. Ends with "seen" when all was as it should be.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createConnection } from 'node:net';
import Redis from 'ioredis6';
import { Browser } from './browser.mjs';

const [port, what, admin, token, upstreamPid, peerPort, peerPid, pid] = process.argv.slice(2);
const redis = new Redis({ port: Number(port), host: '127.0.0.1', password: what === 'password' ? token : undefined });
const browser = new Browser();

const rows = (test) => `[...document.querySelectorAll('#long .row:not([hidden])')].filter((row) => ${test})`;
const showsKey = (key) => `${rows(`row.querySelector('.key').textContent === ${JSON.stringify(key)}`)}.length === 1`;
const count = 'Number(document.getElementById("grid").getAttribute("aria-rowcount")) - 1';
async function signIn(page, user, password) {
  await page.until('it asks to sign in', 'document.querySelector("#ask [name=password]") !== null');
  await page.type('#ask [name=username]', user);
  await page.type('#ask [name=password]', password);
  await page.press('Enter');
}
const open = async (options, [user, password] = ['', token]) => {
  const page = await browser.page(`http://${admin}/`, options);
  await signIn(page, user, password);
  await page.until('the page is live', 'document.getElementById("live").textContent === "live"');
  return page;
};

/** Nothing of a key or an owner has become part of the page's own text or code, and nothing was fetched from elsewhere. */
async function isSafe(page) {
  assert.deepEqual(page.complaints, []);
  assert.deepEqual(page.dialogs, []);
  assert.equal(await page.run('document.querySelectorAll("main img, main script, main iframe").length'), 0);
  assert.equal(await page.run('window.wasHere'), undefined);
  // The icon of a date field is Chromium's own. The page's policy forbids such URLs, so one of the page would be a complaint.
  assert.deepEqual(page.requests.filter((url) => !url.startsWith(`http://${admin}/`) && !url.startsWith('data:image/svg+xml;')), []);
}

const shows = (id, text) => `document.getElementById('${id}').innerText.includes(${JSON.stringify(text)})`;
const isVisible = (selector) => `Boolean(document.querySelector(${JSON.stringify(selector)})?.checkVisibility())`;
const enqueue = (key, owner, ...options) => redis.duplicate().on('error', () => {}).call('LOCK.ACQUIRE', key, owner, 'WAIT', 300_000, ...options).catch(() => {});
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const pictures = process.env.LOCKGATE_PICTURES;

/** Checks that the page fits its window and that every control has a name for screen readers; saves a screenshot if requested. */
async function inspect(page, name, { width = 1440, height, controls: controlsMin = 15 } = {}) {
  const resize = (height) => page.send('Emulation.setDeviceMetricsOverride', { width, height, deviceScaleFactor: 1, mobile: false });
  await resize(height ?? 960);
  await page.until(`${name}: no horizontal scrolling`, `document.documentElement.scrollWidth <= ${width}`);
  const { nodes } = await page.send('Accessibility.getFullAXTree');
  const controls = nodes.filter(({ ignored, role }) => !ignored && /^(button|link|searchbox|spinbutton|combobox|grid|meter|image)$/.test(role.value));
  assert.ok(controls.length > controlsMin);
  assert.deepEqual(controls.filter((control) => !control.name?.value), []);
  if (!pictures) return;
  await pause(2500);
  await resize(height ?? await page.run('document.body.scrollHeight'));
  await pause(500);
  await page.picture(`${pictures}/${name}.webp`, 'webp', 80);
}

async function inspectBothWidths(page, name, options) {
  await inspect(page, `${name}-320`, { width: 320, ...options });
  await inspect(page, `${name}-1280`, { width: 1280, ...options });
}

/** Holds locks, queues waiters on the other node and keeps one lock changing hands until the process exits. */
async function makeBusy() {
  const levels = ['normal', 'high', 'normal', 'low', 'critical'];
  const connect = (node = peerPort) => redis.duplicate({ port: Number(node) }).on('error', () => {});
  const wait = (key, owner, level) => connect().call('LOCK.ACQUIRE', key, owner, 'WAIT', 300_000, 'PRIORITY', level).catch(() => {});
  await redis.client('SETNAME', 'shop');
  const keys = ['deploy:production', 'invoices:2041', 'orders:1007', 'orders:1012', 'reports:daily', 'stock:berlin', 'stock:lisbon'];
  for (const [at, key] of keys.entries()) await redis.call('LOCK.ACQUIRE', key, `worker-${at + 1}`, 'TTL', 200_000 + at * 70_000, 'PRIORITY', levels[at % 5]);
  await redis.set('lock:legacy-import', 'cron-7', 'NX');
  await connect().call('LOCK.ACQUIRE', 'orders:1007', 'checkout-9', 'WAIT', 1);
  levels.forEach((level, at) => wait('orders:1007', `checkout-${at + 1}`, level));
  wait('deploy:production', 'ci-418', 'normal');
  wait('invoices:2041', 'worker-3', 'high');
  for (const owner of ['mailer-1', 'mailer-2']) {
    const client = connect(port);
    (async () => {
      for (;;) {
        await client.call('LOCK.ACQUIRE', 'mail:outbox', owner, 'WAIT', 60_000);
        await pause(400 * Math.random() ** 2);
        await client.call('LOCK.RELEASE', 'mail:outbox', owner);
      }
    })().catch(() => {});
  }
  return wait;
}

const stories = {
  /** The states that the docs show. */
  async states() {
    const page = await open();
    await page.until('the list is empty', shows('empty', 'No locks are held'));
    await page.until('the master is listed', shows('health-list', 'healthy'));
    await page.until('both nodes are known', shows('nodes-count', '2 nodes'));
    await inspect(page, 'empty');
    const wait = await makeBusy();
    await page.until('queues are shown', shows('queue-list', 'ci-418'));
    await page.until('the lock without expiry is counted', shows('t-held-more', '1 without expiry'));
    await page.until('hand-overs are charted', shows('chart-hand_over', 'p50'));
    await page.until('the most contended lock is first', `${rows('true')}[0].querySelector('.key').textContent === 'orders:1007'`);
    await page.until('its client is named', `${rows('true')}[0].querySelector('.client').textContent.startsWith('shop (127.0.0.1:')`);
    if (pictures) await pause(25_000);
    await inspect(page, 'busy');
    if (pictures) await inspect(page, '../page', { height: 900 });
    await inspect(page, 'phone', { width: 390, height: 1300 });
    await page.send('Page.navigate', { url: `http://${admin}/?lock=orders%3A1007` });
    await page.until('the URL shows the holder, the queue and the timeline', ['worker-3', 'shop', 'checkout-5', 'acquired worker-3'].map((text) => shows('detail', text)).join(' && '));
    await inspect(page, 'lock', { height: 900, controls: 5 });
    await inspect(page, 'lock-phone', { width: 390, height: 1100, controls: 5 });
    await page.until('the lock fits a phone', 'document.getElementById("detail").scrollWidth <= 390');
    await page.press('Escape');
    await page.until('the URL is that of the list', 'location.search === ""');
    await page.dark(true);
    await page.until('the page is dark', 'getComputedStyle(document.body).backgroundColor === "rgb(13, 15, 22)"');
    await inspect(page, 'dark');
    await page.dark(false);
    await Promise.race([wait('stock:berlin', 'worker-7', 'low'), wait('stock:lisbon', 'worker-6', 'normal')]);
    await page.until('the deadlock is listed', shows('deadlock-list', 'victim: worker-7'));
    await page.until('and counted', shows('t-deadlocks', '1'));
    await inspect(page, 'deadlock');
    process.kill(Number(upstreamPid), 'SIGKILL');
    await page.until('the outage is announced', shows('banner', 'No locks can be granted'));
    await page.until('the list is marked as stale', shows('stale', 'out of date'));
    await page.until('it no longer claims to be live', shows('live', 'no events'));
    await page.until('the queues are not shown as empty', shows('queue-list', 'cannot be listed'));
    await page.until('the upstream is named', `/127\\.0\\.0\\.1:\\d+ is unreachable since \\d\\d:/.test(document.getElementById('banner').innerText)`);
    for (const tile of ['t-held', 't-waiting', 't-deadlocks']) await page.until(`${tile} is unknown`, shows(tile, 'unknown'));
    await page.until('so are the waiters of each lock', `${rows("row.querySelector('.waiters').textContent !== '?'")}.length === 0`);
    await inspect(page, 'down');
    await isSafe(page);
  },

  /** The other node hangs and dies, and then the page's own hangs. */
  async nodes() {
    await redis.duplicate({ port: Number(peerPort) }).on('error', () => {}).call('LOCK.ACQUIRE', 'deploy', 'ann', 'TTL', 600_000);
    const upstream = process.env.UPSTREAM_PORT;
    await redis.duplicate({ port: Number(upstream) }).set('lock:around', 'somebody', 'EX', 600);
    let commands = '';
    createConnection(Number(upstream), '127.0.0.1').on('data', (lines) => { commands += lines; }).write('MONITOR\r\n');
    const page = await open();
    await page.until('both nodes are known', `${shows('nodes-count', '2 nodes')} && ${showsKey('deploy')}`);
    const scans = commands.split('\r\n').filter((line) => line.includes('"SCAN"') && !line.includes('lockgate:'));
    assert.deepEqual([commands.includes('"deploy"'), scans, await page.run(count)], [true, [], 1]);
    process.kill(Number(peerPid), 'SIGSTOP');
    await page.until('the hung node is named', shows('missing', 'lock-2'));
    process.kill(Number(peerPid), 'SIGKILL');
    await page.until('it stays named', `${shows('missing', 'lock-2 was lost')} && ${shows('node-list', 'missed its heartbeats')}`);
    await page.until('the list says what it may lack', `${shows('stale', 'may be incomplete')} && ${shows('t-held', '1+')} && ${showsKey('deploy')}`);
    await page.until('so does the profile', shows('profile-list', 'lock-2 are missing'));
    await inspect(page, 'lost-node');
    await page.click('#scan');
    await page.until('a scan finds all', `${showsKey('lock:around')} && document.getElementById('stale').hidden`);
    process.kill(Number(pid), 'SIGSTOP');
    try {
      await page.until('the page is not current', [['banner', 'last known state'], ['live', 'not connected'], ['t-health', 'unknown']].map(([id, text]) => shows(id, text)).join(' && '));
      await inspect(page, 'hung-node');
    } finally {
      process.kill(Number(pid), 'SIGCONT');
    }
    await page.until('it is again', `document.getElementById('live').textContent === 'live' && !${shows('t-health', 'unknown')} && ${shows('t-held', '2')}`);
    await isSafe(page);
  },

  /** On a phone whose clock is an hour ahead, one client has waited longest, behind busier locks with long names. */
  async night() {
    const key = (tenant) => `tenant:acme-${tenant}:reports:nightly-export:lock`;
    const wait = (name, owner, ...options) => redis.duplicate().on('error', () => {}).call('LOCK.ACQUIRE', name, owner, 'WAIT', 300_000, ...options).catch(() => {});
    await redis.call('LOCK.ACQUIRE', key('eu'), 'exporter-1', 'TTL', 600_000);
    wait(key('eu'), 'patient', 'PRIORITY', 'low');
    const page = await open({ width: 390, height: 844, phone: true, prelude: '{ const { now } = Date; Date.now = () => now() + 3_600_000; }' });
    await page.send('Emulation.setTouchEmulationEnabled', { enabled: true });
    await page.until('it waits', shows('queue-list', 'patient'));
    for (let number = 0; number < 12; number++) {
      await redis.call('LOCK.ACQUIRE', key(`us${number}`), `worker-${number}`, 'TTL', 600_000);
      for (const owner of ['a', 'b']) wait(key(`us${number}`), `${owner}-${number}`);
    }
    await page.until('its queue is still first', `${shows('t-waiting', '25')} && document.querySelector('#queue-list li').innerText.includes('patient')`);
    await page.until('the keys are shown whole', `${showsKey(key('us0'))} && ${rows("row.querySelector('.key').scrollHeight > 44")}.length === 0`);
    await inspect(page, 'night-phone', { width: 390, height: 844 });
    await page.tap('#long .row .owner-name');
    await page.until('a tap on the owner opens the lock too', shows('detail-title', key('us0')));
    await page.until("its age is by the node's clock", "/Held for\\s+\\d+ (s|min)/.test(document.getElementById('detail').innerText) && !/Held for\\s+(59|60) min/.test(document.getElementById('detail').innerText)");
    await page.press('Escape');
    await page.until('it is closed', 'location.search === ""');
    await redis.call('LOCK.FREEZE', key('eu'), 'audit');
    await page.until('the freeze is shown', shows('freezes', 'audit'));
    await page.tap('#t-wait');
    await page.until('the longest wait leads to its lock', ['Frozen by', 'audit', 'patient'].map((text) => shows('detail', text)).join(' && '));
    await page.run('window.menu = document.querySelector("#detail select"); menu.focus()');
    wait(key('eu'), 'urgent', 'PRIORITY', 'critical');
    await page.until('the queue goes on beside the menu', `${shows('detail', 'urgent')} && document.activeElement === menu`);
    await page.click('#detail .danger');
    await page.until('no grant is promised', shows('ask', 'It is frozen'));
    await page.type('#ask [name=operator]', 'Zoë');
    await page.press('Enter');
    await page.until('the history says who forced it', shows('history', 'by Zoë'));
    await isSafe(page);
  },

  /** Pods whose names differ only at the end wait for a lock, on a wide screen and on a phone. */
  async pods() {
    const pods = ['x2k4q', 'x2k9z', 'm7w1c', 'b5n8d'].map((suffix) => `billing-api-7d9f8c6b5-${suffix}`);
    const wait = (key, owner) => redis.duplicate().on('error', () => {}).call('LOCK.ACQUIRE', key, owner, 'WAIT', 300_000).catch(() => {});
    await redis.call('LOCK.ACQUIRE', 'quick', 'ann', 'WAIT', 1000);
    for (const at of [0, 1]) {
      await redis.call('LOCK.ACQUIRE', `invoices:customer:204${at}`, pods[at], 'TTL', 600_000);
      wait(`invoices:customer:204${at}`, pods[at + 2]);
    }
    const page = await open();
    const labels = (selector) => `new Set([...document.querySelectorAll('.waits ${selector}')].map((text) => text.firstChild.data))`;
    await page.until('each pod has its own label', `${JSON.stringify(pods)}.every((pod) => [...${labels('.owner text')}].some((label) => label.endsWith(pod.slice(-5))))`);
    await page.until('and so has each key', `${labels('.edge-name')}.size === 2`);
    const names = [1, 2, 3].flatMap((pod) => [1, 2].map((thread) => `billing-api-7d9f8c6b5-pod${pod}:worker-thread-${thread}:😀`));
    const shortened = await page.run(`import('/page/names.js').then(({ distinctLabels }) => [...distinctLabels(${JSON.stringify(names)}, 17).values()])`);
    shortened.forEach((label, at) => assert.match(label, new RegExp(`^(?=.{1,17}$)bill.*${Math.floor(at / 2) + 1}.*${(at % 2) + 1}`, 'u')));
    await page.until('the tile shows the wait that goes on', '/^[1-9]\\d* s$/.test(document.getElementById("t-wait").textContent)');
    await inspect(page, 'pods', { height: 960 });
    await inspect(page, 'pods-phone', { width: 390, height: 664 });
    await page.until('two locks are on the first screen', `${rows('row.getBoundingClientRect().bottom <= 664')}.length >= 2`);
    await isSafe(page);
  },

  /** From a family of locks to the history of a free key, and a search that finds an overlap. */
  async profile() {
    const [markup, bob] = ['<img src=x onerror="window.wasHere=1">', redis.duplicate()];
    await bob.client('SETNAME', 'shop');
    for (const key of ['orders:1001', 'orders:1002', 'orders:1002', markup]) {
      await redis.call('LOCK.ACQUIRE', key, 'ann');
      await redis.call('LOCK.RELEASE', key, 'ann');
    }
    await redis.call('LOCK.ACQUIRE', 'report', 'ann', 'TTL', 50);
    await bob.call('LOCK.ACQUIRE', 'report', markup, 'TTL', 600_000, 'WAIT', 60_000);
    await redis.call('LOCK.RELEASE', 'report', 'ann');
    const page = await open();
    await page.until('the overlap is warned of', shows('profile', '1 hold went on beside the next holder'));
    await page.click('#profile .link.more');
    await page.until('its kind leads to its holders', ['report overlap ann', `while ${markup} from shop`].map((text) => shows('profile', text)).join(' && '));
    await inspect(page, 'overlaps-phone', { width: 390 });
    await inspect(page, 'overlaps');
    await page.click('.kind[aria-expanded=true]');
    await page.click('[data-by=grants]');
    await page.until('the busiest family is first', 'document.querySelector(".kind").textContent.startsWith("orders:")');
    await page.click('.kind');
    await page.until('it opens to its keys', 'document.querySelector(".busiest li").textContent === "orders:10022 grants"');
    await page.click('.busiest .link');
    await page.until('a free key has its timeline', ['released ann', 'reaches back to', 'audit.file'].map((text) => shows('history', text)).join(' && '));
    await page.press('Escape');
    await page.until('it is closed, and the order is kept', 'location.search === "?by=grants"');
    await page.type('#search', 'orders:1001');
    await page.until('the history is offered', '!document.getElementById("to-history").hidden');
    await page.click('#to-history');
    await page.until('it has the free key', shows('history-results', 'orders:1001 released ann'));
    await page.type('#history-form [name=match]', '*');
    await page.type('#history-form [name=owner]', 'ann');
    await page.press('Enter');
    await page.until('the overlap has both holders', ['report overlap ann', `while ${markup} from shop (127.0.0.1:`, 'reaches back to'].map((text) => shows('history-results', text)).join(' && '));
    await inspect(page, 'profile');
    await inspect(page, 'profile-phone', { width: 390 });
    await isSafe(page);
    await page.run('document.querySelector("#history-form [name=until]").value = "2020-01-01T00:00:00"');
    await page.click('#history-form [type=submit]');
    await page.until('nothing is that old', shows('history-results', 'No events'));
  },

  /** Two users of one team sign in, beside another team's locks. */
  async team() {
    for (const team of ['orders', 'billing']) {
      await redis.call('LOCK.ACQUIRE', `${team}:1`, `${team}-holder`, 'TTL', 600_000);
      await redis.call('LOCK.FREEZE', `${team}:eu:*`, 'audit');
    }
    await redis.call('LOCK.FREEZE', '*:night', 'maintenance');
    const waits = ['orders:1', 'billing:1', 'orders:night'].map((key) => enqueue(key, 'next'));
    const page = await browser.page(`http://${admin}/`);
    await signIn(page, 'orders', 'guess');
    await page.until('a wrong password is called wrong', shows('ask', 'That was wrong'));
    await inspectBothWidths(page, 'sign-in', { controls: 0, height: 700 });
    await signIn(page, 'orders', 'orders');
    await page.until('the team sees its lock and its name', `${showsKey('orders:1')} && ${shows('user', 'orders')} && ${shows('freezes', 'maintenance')}`);
    assert.deepEqual(await page.run('[...document.querySelectorAll("#freezes button")].map((button) => button.ariaLabel)'), ['Thaw orders:eu:*']);
    assert.deepEqual(await page.run(`[${['#freeze', '#nodes', '#graph', '#deadlocks'].map(isVisible)}]`), [true, true, false, false]);
    await page.click('#history-form [type=submit]');
    await page.until('it searches its history', shows('history-results', 'orders:1 acquired'));
    assert.equal(await page.run('document.body.innerText.includes("billing")'), false);
    await inspectBothWidths(page, 'team');
    await page.click('#freezes button');
    await page.click('#freeze');
    await page.type('#ask [name=match]', '*');
    await page.type('#ask [name=reason]', 'release');
    await page.press('Enter');
    await page.until('a wide freeze is refused', shows('ask', 'The freeze failed: NOPERM'));
    await page.type('#ask [name=match]', 'orders:us:*');
    await page.press('Enter');
    await page.until('its own has its name', `${shows('freezes', 'by orders since')} && !${shows('freezes', 'orders:eu:*')}`);
    await page.send('Page.navigate', { url: `http://${admin}/?lock=orders:1` });
    await page.until('it may cancel, but not force', `${isVisible('#detail .cancel')} && !${isVisible('#detail .danger')}`);
    await inspectBothWidths(page, 'team-lock', { controls: 2, height: 800 });
    await page.click('#detail .cancel');
    await page.click('#ask .danger');
    assert.equal(await waits[0], null);
    await page.until('the queue is empty', `${shows('detail', 'No waiters')} && !document.getElementById('ask').open`);
    await page.press('Escape');
    await page.click('#sign');
    await page.until('nothing is left after the sign-out', `${shows('ask', 'Sign in')} && !document.body.textContent.includes('orders:1') && sessionStorage.length === 0`);

    await signIn(page, 'viewer', 'viewer');
    await page.until('a viewer has the locks and their queues', `${showsKey('orders:1')} && ${shows('queue-list', 'orders:night')} && ${shows('live', 'live')}`);
    assert.deepEqual(await page.run(`[${['#freeze', '#nodes', '#health', '#missing', '#banner'].map(isVisible)}]`), [false, false, false, false, false]);
    await inspectBothWidths(page, 'viewer', { controls: 10 });
    await page.send('Page.navigate', { url: `http://${admin}/?lock=orders:night` });
    await page.until('and no control', `${shows('detail', 'next')} && document.querySelector('#detail :is(select, .cancel, .danger:not([hidden]))') === null`);
    await redis.call('ACL', 'DELUSER', 'viewer');
    await page.until('a deleted user is signed out', shows('ask', 'You were signed out'));
    await isSafe(page);
  },

  /** Real redis-py clients hold and await a lock, and one has forgotten a lock without a timeout. */
  async library() {
    const clients = spawn(process.env.PYTHON, [new URL('../python/page_clients.py', import.meta.url).pathname, port], { stdio: ['pipe', 'pipe', 'inherit'] });
    await once(clients.stdout, 'data');
    const page = await open({ width: 1280 });
    await page.until('the lock has its client and its waiters', `${rows("row.innerText.includes('Payroll-Worker-7') && row.querySelector('.waiters').textContent === '2'")}.length === 1`);
    await inspectBothWidths(page, 'library', { height: 900 });
    const staysSelected = async (selector, ticking) => {
      const text = await page.run(`getSelection().selectAllChildren(document.querySelector('${selector}')); window.before = document.querySelector('${ticking}').textContent; String(getSelection())`);
      await page.until('the page is redrawn', `document.querySelector('${ticking}').textContent !== before`);
      assert.ok(text.length > 20, text);
      assert.equal(await page.run('String(getSelection())'), text);
    };
    const [copied, name] = await page.run(`{
      const name = document.querySelector('#long .row:not([hidden]) .owner-name');
      const clipboardData = new DataTransfer();
      getSelection().selectAllChildren(name);
      name.dispatchEvent(new ClipboardEvent('copy', { clipboardData, bubbles: true }));
      [clipboardData.getData('text/plain'), name.textContent];
    }`);
    assert.equal(copied, name);
    await page.until('the queue is shown', isVisible('#queue-list .line bdi'));
    await staysSelected('#queue-list .line bdi', '#queue-list .count');
    await page.click('#long .row');
    await page.until('the waiters have no menu', `${shows('detail', 'mailer-2')} && ${shows('detail', 'in order of arrival')} && document.querySelector('#detail :is(select, .cancel)') === null`);
    await staysSelected('#detail .facts bdi', '#detail [data-at="Held for"]');
    await staysSelected('#detail .queue tbody bdi', '#detail .queue tbody td:nth-child(3)');
    await inspectBothWidths(page, 'library-lock', { controls: 2, height: 900 });
    await page.press('Escape');
    await page.until('it is closed', 'location.search === ""');

    await page.type('#search', 'payroll:done');
    await page.type('#owner', 'worker-7');
    await page.until('the history is offered', isVisible('#to-history'));
    await page.click('#to-history');
    await page.until('it matches as the list does', shows('history-results', 'Payroll:done released'));
    await page.type('#search', 'stuck-import');
    await page.until('the list has a hint', shows('empty', '[[lock_keys]] rule'));
    await inspectBothWidths(page, 'library-search');
    await page.send('Page.navigate', { url: `http://${admin}/?lock=stuck-import` });
    await page.until('and so has the key', shows('detail', 'add a [[lock_keys]] rule'));
    await inspectBothWidths(page, 'no-lock', { controls: 1, height: 600 });
    clients.stdin.end();
    await isSafe(page);
  },

  /** In database 3, one key has had 120 holds, and has 250 waiters now. */
  async reach() {
    const three = redis.duplicate({ db: 3 });
    for (let number = 1; number <= 120; number++) {
      await three.call('LOCK.ACQUIRE', 'report', `run-${number}.`, 'TTL', 600_000);
      if (number < 120) await three.call('LOCK.RELEASE', 'report', `run-${number}.`);
    }
    await Promise.all(Array.from({ length: 250 }, (_, number) => three.call('LOCK.ACQUIRE', 'report', `waiter-${number}`, 'WAIT', 300_000, 'ASYNC')));
    const page = await open({ width: 320, height: 640, phone: true });
    await page.run('{ const db = document.getElementById("db"); db.value = 3; db.dispatchEvent(new Event("change")); }');
    await page.type('#search', 'rep');
    await page.click('[data-which=waited]');
    await page.type('#history-form [name=match]', 'report');
    await page.press('Enter');
    await page.run('window.isOld = true; location.reload()');
    const controls = 'String([db.value, search.value, document.querySelector("[data-which][aria-pressed=true]").dataset.which])';
    await page.until('the view is the same', `!window.isOld && ${controls} === '3,rep,waited' && ${showsKey('report')} && ${shows('history-results', 'run-120.')}`);
    assert.ok(await page.run(isVisible('#long .row .since')));
    for (let events = 50; events < 239; events = await page.run('document.querySelectorAll("#history-results li").length')) {
      await page.click('#history-results .earlier');
      await page.until('there are more', `document.querySelectorAll('#history-results li').length > ${events}`);
    }
    assert.deepEqual(await page.run('[...document.querySelectorAll("#history-results li")].map((event) => event.querySelector("b + bdi").textContent).toReversed()'),
      Array.from({ length: 239 }, (_, at) => `run-${Math.floor(at / 2) + 1}.`));
    await page.click('#long .row');
    await page.until('the force is on the first screen', `${shows('detail', '250 waiters')} && ${isVisible('#detail .danger')} && document.querySelector('#detail .danger').getBoundingClientRect().bottom < 640`);
    await page.until('the lock fits', 'document.getElementById("detail").scrollWidth <= 320');
    await inspectBothWidths(page, 'long-queue', { controls: 3, height: 800 });
    await isSafe(page);
  },

  /** On Sentinel or a cluster, a master dies. */
  async banner() {
    for (const key of ['a', 'b', 'c']) await redis.call('LOCK.ACQUIRE', key, 'ann', 'TTL', 600_000, 'WAIT', 60_000);
    const page = await open({ width: 1280 });
    await page.until('all is well', `${count} === 3 && ${shows('health-list', 'healthy')}`);
    process.kill(Number(upstreamPid), 'SIGKILL');
    await page.until('the master is named', shows('banner', `127.0.0.1:${process.env.UPSTREAM_PORT} is unreachable since`));
    await inspectBothWidths(page, `banner-${process.env.UPSTREAM_PORT}`, { height: 900 });
    await isSafe(page);
  },

  /** Redis has a password, and the node no token of its own. */
  async password() {
    await redis.call('LOCK.ACQUIRE', 'orders:1', 'ann', 'TTL', 600000);
    const page = await browser.page(`http://${admin}/`);
    await page.until('the password is asked for', shows('ask', 'the password with which Lockgate logs in to Redis'));
    assert.equal(await page.run(`${shows('ask', 'wrong')} || document.body.innerText.includes('orders:1')`), false);
    await signIn(page, '', 'guess');
    await page.until('it is called wrong', shows('ask', 'That was wrong'));
    await page.press('Escape');
    await page.until('it is asked for again', `${shows('ask', 'Sign in')} && !${shows('ask', 'wrong')}`);
    await signIn(page, '', token);
    const works = `${showsKey('orders:1')} && document.getElementById('live').textContent === 'live' && !document.getElementById('ask').open`;
    await page.until('the page works', works);
    await page.send('Page.navigate', { url: `http://${admin}/?lock=orders%3A1` });
    await page.until('it works after a reload', `${works} && document.querySelector('#detail .danger:enabled') !== null`);
    await page.click('#detail .danger');
    await page.click('#ask .danger');
    await page.until('a change needs no second question', shows('toasts', 'was taken from ann'));
    await isSafe(page);
  },

  /** The lock changes hands while the user is asked. */
  async force() {
    const confirm = async (key) => {
      await page.send('Page.navigate', { url: `http://${admin}/?lock=${key}` });
      await page.until(`${key} is shown`, `${shows('detail-title', key)} && document.querySelector('#detail .danger:enabled') !== null`);
      await page.click('#detail .danger');
      await page.until('it asks', shows('ask', 'will be taken from'));
    };
    const owners = async (key) => (await redis.call('LOCK.HOLDERS', key)).map((hold) => hold[1]);
    await redis.call('LOCK.ACQUIRE', 'deploy', 'ann', 'TTL', 600000);
    const page = await open();
    await confirm('deploy');
    await redis.call('LOCK.RELEASE', 'deploy', 'ann');
    await redis.call('LOCK.ACQUIRE', 'deploy', 'bob', 'TTL', 600000);
    await page.click('#ask .danger');
    await page.until('the page says so', shows('toasts', 'nothing was released'));
    assert.deepEqual(await owners('deploy'), ['bob']);

    for (const owner of ['ann', 'cat']) await redis.call('LOCK.ACQUIRE', 'index', owner, 'SHARED', 'TTL', 600000);
    await confirm('index');
    await redis.call('LOCK.ACQUIRE', 'index', 'bob', 'SHARED', 'TTL', 600000);
    await page.click('#ask .danger');
    await page.until('the holders that were shown are gone', shows('toasts', 'was taken from 2 holders'));
    assert.deepEqual(await owners('index'), ['bob']);

    await redis.set('lock:bytes', Buffer.from([0x61, 0xff, 0x2b]), 'PX', 600000, 'NX');
    await confirm('lock:bytes');
    await page.click('#ask .danger');
    await page.until("so is a library's", shows('toasts', 'was taken from a'));
    assert.equal(await redis.exists('lock:bytes'), 0);
    await isSafe(page);
  },

  /** A freeze is begun and ended with the token, and its reason stays text. */
  async freeze() {
    const reason = '<img src=x onerror="window.wasHere=1">';
    const page = await open();
    await page.click('#freeze');
    await page.until('the form is shown', 'document.querySelector("#ask [name=match]") !== null');
    await page.type('#ask [name=match]', 'deploy:* ');
    await page.type('#ask [name=reason]', reason);
    await page.press('Enter');
    await page.until('the freeze is shown', shows('freezes', `deploy:* is frozen: ${reason}`));
    await assert.rejects(redis.call('LOCK.ACQUIRE', 'deploy:web', 'ann'), /FROZEN <img/);
    const waits = Array.from({ length: 14 }, (_, number) => enqueue(`deploy:app-${number % 2}`, `ci-${number}`));
    await page.until('the free keys are listed with their waiters', `${rows("row.querySelector('.waiters').textContent === '7' && row.innerText.includes('frozen')")}.length === 2`);
    await page.until('the banner counts them', `${shows('freezes', '14 calls wait')} && document.getElementById('t-held').textContent === '0'`);
    await inspectBothWidths(page, 'frozen', { controls: 5, height: 900 });
    assert.equal(await page.run('document.querySelectorAll("#freezes img").length'), 0);
    await page.click('#freezes button');
    await page.until('it is gone', 'document.getElementById("freezes").hidden');
    assert.ok(await redis.call('LOCK.ACQUIRE', 'deploy:web', 'ann'));
    assert.ok(await Promise.race(waits));
    process.kill(Number(upstreamPid), 'SIGKILL');
    await page.until('the outage is announced', shows('banner', 'No locks can be granted'));
    await page.click('#freeze');
    await page.type('#ask [name=match]', 'deploy:*');
    await page.type('#ask [name=reason]', 'outage');
    await page.press('Enter');
    await page.until('the form stays, with the failure', shows('ask', 'The freeze failed: UNAVAILABLE'));
    await inspectBothWidths(page, 'freeze-failed', { controls: 1, height: 700 });
  },

  async holders() {
    const owners = ['deploy-web', '<img src=x onerror="window.wasHere=1">'];
    for (const owner of owners) await redis.call('LOCK.ACQUIRE', 'deploys', owner, 'TTL', 600000, 'LIMIT', 5, 'PERMITS', 2);
    const page = await open();
    await page.until('the lock is listed once', `${showsKey('deploys')} && ${count} === 1`);
    await page.type('#owner', 'nobody');
    await page.until('it is filtered out', `${count} === 0`);
    await page.type('#owner', 'onerror');
    await page.until('its second holder finds it', `${count} === 1`);
    await page.click('#long .row:not([hidden])');
    for (const text of ['4 of 5 permits in use', ...owners]) await page.until(`'${text}' is shown`, shows('detail', text));
    await inspect(page, 'holders', { height: 760, controls: 1 });
    await redis.call('LOCK.RELEASE', 'deploys', owners[0]);
    await page.until('the release is shown', shows('detail', '2 of 5 permits in use'));
    await isSafe(page);
  },

  /** Keys and owners that would like to be markup are text; searching, filtering, and taking a lock away with the token. */
  async hostile() {
    const hostile = [
      '<img src=x onerror="window.wasHere=1">', '"><script>window.wasHere=1</script>', "'; alert(1) //", 'javascript:alert(1)',
      '${alert(1)}', '</title><h1>gone</h1>', '../../etc/passwd', '.', 'a/b?c#d%2e', '__proto__', 'constructor',
    ];
    for (const key of hostile) await redis.call('LOCK.ACQUIRE', key, `<b>${key}</b>`, 'TTL', 600000, 'META', `<i>${key}</i>`);
    await redis.call('LOCK.ACQUIRE', Buffer.from([0x61, 0xff, 0x3c]), 'bytes', 'TTL', 600000);
    await redis.call('LOCK.ACQUIRE', 'safe\u202egnp.exe\n', 'turned', 'TTL', 600000);
    const page = await open();
    for (const key of hostile) await page.until(`'${key}' is listed`, showsKey(key));
    await page.until('bytes are spelled out', showsKey('a\\xff<'));
    await page.until('what turns text around is spelled out', showsKey('safe\\u{202e}gnp.exe\\u{a}'));
    assert.equal(await page.run(count), hostile.length + 2);
    await page.type('#search', 'onerror');
    await page.until('one is found', `${count} === 1`);
    await page.type('#search', '*proto*');
    await page.until('a glob finds one', `${count} === 1`);
    await page.type('#search', '');
    await page.type('#owner', 'turned');
    await page.until('one owner is left', `${count} === 1`);
    await page.type('#owner', '');
    const waits = redis.duplicate();
    const granted = waits.call('LOCK.ACQUIRE', hostile[0], '<u>next</u>', 'WAIT', 60000);
    await page.until('the queue is shown', 'document.getElementById("queue-list").textContent.includes("<u>next</u>")');
    await page.until('the wait is drawn', 'document.getElementById("graph-drawn").textContent.includes("<u>next</u>")');
    // By keyboard: to the search, to the list, into the lock.
    await page.run('document.activeElement.blur()');
    await page.press('/');
    await page.until('the search has the focus', 'document.activeElement.id === "search"');
    await page.type('#search', 'img src=x');
    await page.until('it is found', `${count} === 1`);
    await page.press('ArrowDown');
    await page.until('the list has the focus', 'document.activeElement.id === "scroll" && document.activeElement.hasAttribute("aria-activedescendant")');
    await page.press('Enter');
    await page.until('the lock is shown', 'document.getElementById("detail").open && document.querySelector("#detail .danger:enabled")');
    await page.until('and its queue', 'document.querySelector("#detail select") !== null');
    await page.run('{ const level = document.querySelector("#detail select"); level.value = "critical"; level.dispatchEvent(new Event("change")); }');
    await page.until('the priority is changed', shows('toasts', 'now has priority critical'));
    assert.equal((await redis.call('LOCK.QUEUE', hostile[0]))[0][3], 'critical');
    await page.click('#detail .danger');
    await page.until('it asks', 'document.querySelector("#ask .danger") !== null');
    await page.click('#ask .danger');
    assert.ok(await granted, 'the next one gets the lock');
    await page.until('the new holder is shown', 'document.querySelector("#detail .facts").textContent.includes("<u>next</u>")');
    await page.until('the timeline shows the force', shows('history', `forced <b>${hostile[0]}</b>`));
    assert.equal(await page.run('document.querySelectorAll("#detail img, #detail u").length'), 0);
    await page.press('Escape');
    await page.until('it is closed', '!document.getElementById("detail").open && location.search === "?search=img%20src%3Dx"');
    await page.run('history.back()');
    await page.until('the back button opens it again', `document.getElementById("detail").open && ${shows('detail-title', hostile[0])}`);
    for (const [query, owner] of [['a%ff%3c', 'bytes'], ['.', '<b>.</b>']]) {
      await page.send('Page.navigate', { url: `http://${admin}/?lock=${query}` });
      await page.until(`the URL of '${query}' shows its holder`, shows('detail', `acquired ${owner}`));
    }
    await isSafe(page);
    const cross = await fetch(`http://${admin}/api/locks/x`, { method: 'DELETE', headers: { origin: 'http://evil.example', authorization: `Bearer ${token}` } });
    assert.equal(cross.status, 403);
    waits.disconnect();
  },

  /** A grant and a release are seen within half a second, half of the time at least: the machine of a test may be busy. */
  async quick() {
    const page = await open();
    const took = [];
    for (let number = 0; number < 9; number++) {
      const key = `quick:${number}`;
      await redis.call('LOCK.ACQUIRE', key, 'ann', 'TTL', 60000);
      took.push(await page.until('the grant is seen', showsKey(key)));
      await redis.call('LOCK.RELEASE', key, 'ann');
      took.push(await page.until('the release is seen', `!(${showsKey(key)})`));
    }
    took.sort((a, b) => a - b);
    console.log(`seen after ${took.map(Math.round).join(' ')} ms`);
    assert.ok(took[9] < 500, `half of them took longer than ${took[9]} ms`);
    await isSafe(page);
  },

  /** Ten thousand locks: all of them are listed, few rows exist, and how long typing and scrolling take is told: the machine of a test may be busy. */
  async many() {
    const pipeline = redis.pipeline();
    for (let number = 0; number < 10_000; number++) pipeline.call('LOCK.ACQUIRE', `stock:${String(number).padStart(5, '0')}`, `app-${number % 37}`, 'TTL', 600000);
    await pipeline.exec();
    const page = await open();
    await page.until('all are listed', `${count} === 10000`, 60_000);
    assert.ok((await page.run('document.querySelectorAll("#long .row").length')) < 60);
    const frames = await page.run(`(async () => {
      const scroll = document.getElementById('scroll'), search = document.getElementById('search'), gaps = [];
      let last = performance.now();
      const frame = () => new Promise((resolve) => requestAnimationFrame((now) => { gaps.push(now - last); last = now; resolve(); }));
      await frame(); gaps.length = 0;
      for (let step = 0; step < 60; step++) { scroll.scrollTop = (step * 37 % 60) / 60 * scroll.scrollHeight; await frame(); }
      for (const text of ['s', 'st', 'stock:1', 'stock:12', '*9', '']) { search.value = text; search.dispatchEvent(new Event('input')); await frame(); await frame(); }
      return gaps.sort((a, b) => a - b);
    })()`);
    const at = (share) => Math.round(frames[Math.floor((frames.length - 1) * share)]);
    console.log(`frames: half within ${at(0.5)} ms, 95 of 100 within ${at(0.95)} ms, the longest ${at(1)} ms`);
    await inspect(page, 'many', { height: 900 });
    await page.type('#search', 'stock:09999');
    await page.until('the one is found', `${count} === 1`);
    await page.type('#search', '');
    await page.type('#owner', 'app-36');
    await page.until('those of one owner', `${count} === 270`);
    await isSafe(page);
  },
};

try {
  await stories[what]();
  console.log('seen');
} finally {
  redis.disconnect();
  await browser.close();
}
process.exit(0);
