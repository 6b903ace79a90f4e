// The list of locks. However many there are, only the rows that can be seen exist; they are used again as the list is scrolled.

import { ageOf } from './clock.js';
import { $, h, say, shown, ticking } from './dom.js';
import { distinctLabels, sayWithEnd } from './names.js';

const ROW = 44;
const SPARE = 6;
const ROWS_MIN = 6;
/** The width of a letter of a key, relative to the font's size, with some room for wide ones. */
const LETTER_WIDTH = 0.7;
const COLUMNS = [
  ['key', 'Key'], ['owner', 'Owner'], ['since', 'Held for'], ['until', 'Lease left'],
  ['waiters', 'Waiting'], ['priority', 'Priority'], ['node', 'Node'],
];

export class Table {
  constructor({ onOpen, onSort }) {
    this.locks = [];
    this.rows = [];
    this.at = null;
    this.onOpen = onOpen;
    this.scroll = $('scroll');
    this.long = $('long');
    this.headings(onSort);
    this.scroll.addEventListener('scroll', () => this.draw(), { passive: true });
    this.scroll.addEventListener('keydown', (event) => this.key(event));
    // The list can be sorted anew between the touch and its click.
    this.scroll.addEventListener('pointerdown', (event) => { this.touched = this.lockAt(event); });
    this.scroll.addEventListener('click', (event) => this.click(event));
    new ResizeObserver(() => this.draw()).observe(this.scroll);
  }

  headings(onSort) {
    this.sorts = COLUMNS.map(([name, title]) => {
      const button = h('button', { type: 'button', click: () => onSort(name) }, title);
      const cell = h(`div.cell.${name}`, { role: 'columnheader' }, button);
      cell.dataset.name = name;
      return cell;
    });
    $('headings').append(...this.sorts);
    $('grid').setAttribute('aria-colcount', COLUMNS.length);
  }

  sorted(by, down) {
    for (const cell of this.sorts) {
      const is = cell.dataset.name === by;
      cell.setAttribute('aria-sort', is ? (down ? 'descending' : 'ascending') : 'none');
    }
  }

  /** `waiterCounts` is 'complete', 'partial' while a node does not answer, or 'unknown'. */
  show(locks, waiterCounts) {
    this.waiterCounts = waiterCounts;
    const current = this.locks[this.at]?.id;
    this.locks = locks;
    // The row that was chosen stays chosen where it has moved to.
    if (this.at !== null && locks[this.at]?.id !== current) {
      const moved = locks.findIndex((lock) => lock.id === current);
      this.at = moved < 0 ? null : moved;
    }
    this.long.style.height = `${locks.length * ROW}px`;
    // A short list leaves the room to what stands below it.
    this.scroll.style.setProperty('--rows', Math.max(ROWS_MIN, locks.length));
    $('grid').setAttribute('aria-rowcount', locks.length + 1);
    this.draw();
  }

  draw() {
    const first = Math.max(0, Math.floor(this.scroll.scrollTop / ROW) - SPARE);
    const count = Math.min(this.locks.length - first, Math.ceil(this.scroll.clientHeight / ROW) + 2 * SPARE);
    while (this.rows.length < count) this.rows.push(this.newRow());
    const now = Date.now();
    this.labelKeys(this.locks.slice(first, first + count).map((lock) => lock.text));
    this.keepSelectedRow(first, count);
    this.rows.forEach((row, index) => {
      const number = first + index;
      const lock = index < count ? this.locks[number] : undefined;
      row.element.hidden = !lock;
      if (lock) this.fill(row, lock, number, now);
    });
    const active = this.rows.find((row) => row.number === this.at && !row.element.hidden);
    if (active) this.scroll.setAttribute('aria-activedescendant', active.element.id);
    else this.scroll.removeAttribute('aria-activedescendant');
  }

  /** The row with selected text follows its lock when the list is sorted anew. */
  keepSelectedRow(first, count) {
    const selection = getSelection();
    const from = selection.isCollapsed ? -1 : this.rows.findIndex((row) => row.element.contains(selection.anchorNode));
    const to = from < 0 ? -1 : this.locks.slice(first, first + count).findIndex((lock) => lock.id === this.rows[from].id);
    if (to < 0 || to === from) return;
    const [row] = this.rows.splice(from, 1);
    this.rows.splice(to, 0, row);
    row.element.before(...this.rows.slice(0, to).map(({ element }) => element));
    row.element.after(...this.rows.slice(to + 1).map(({ element }) => element));
  }

  /** A key that does not fit its lines keeps the parts in which it differs from its neighbours. */
  labelKeys(keys) {
    const heading = this.sorts[0];
    const style = getComputedStyle(this.long);
    const lettersPerLine = Math.floor(heading.clientWidth / (LETTER_WIDTH * Number.parseFloat(style.getPropertyValue('--key-size'))));
    const max = Math.max(20, lettersPerLine * Number(style.getPropertyValue('--key-lines')));
    const signature = JSON.stringify([max, keys]);
    if (signature === this.labelled) return;
    this.labelled = signature;
    this.labels = distinctLabels(keys.filter((key) => key.length > max), max);
  }

  newRow() {
    const cells = Object.fromEntries(COLUMNS.map(([name]) => [name, h(`div.cell.${name}`, { role: 'gridcell' })]));
    cells.bar = h('i.bar', { 'aria-hidden': 'true' });
    const text = h('span');
    cells.until.append(text, cells.bar);
    cells.left = text;
    const owner = h('span.owner-name');
    cells.client = h('span.client');
    cells.owner.append(owner, cells.client);
    cells.ownerName = owner;
    const element = h('div.row', { role: 'row', id: `row-${this.rows.length}` }, COLUMNS.map(([name]) => cells[name]));
    this.long.append(element);
    return { element, cells, number: -1 };
  }

  fill(row, lock, number, now) {
    const { element, cells } = row;
    row.id = lock.id;
    if (row.number !== number) {
      row.number = number;
      element.style.transform = `translateY(${number * ROW}px)`;
      element.setAttribute('aria-rowindex', number + 2);
    }
    element.classList.toggle('chosen', number === this.at);
    element.setAttribute('aria-selected', number === this.at);
    say(cells.key, this.labels.get(lock.text) ?? lock.text);
    cells.key.classList.toggle('frozen', Boolean(lock.isFrozen));
    cells.key.title = lock.text;
    sayWithEnd(cells.ownerName, lock.isFree ? 'nobody' : lock.ownerText);
    cells.ownerName.title = lock.ownerText;
    say(cells.client, [lock.isFrozen ? 'frozen' : '', lock.otherOwners ? `and ${lock.otherOwners} more` : '', lock.clientText].filter(Boolean).join(' · '));
    cells.client.title = lock.clientText;
    say(cells.since, lock.since ? ticking(ageOf(lock.since)) : '–');
    const left = lock.until - now;
    const endless = lock.until === Infinity;
    say(cells.left, lock.isFree ? '–' : endless ? 'no expiry' : left < 0 ? 'expiring' : ticking(left));
    cells.until.classList.toggle('endless', endless);
    const whole = lock.since ? left + ageOf(lock.since) : 0;
    cells.bar.style.width = endless || !whole ? '0' : `${Math.max(0, Math.min(100, (100 * left) / whole)).toFixed(1)}%`;
    cells.bar.classList.toggle('soon', left < 5000);
    say(cells.waiters, { complete: String(lock.waiters || '·'), partial: `${lock.waiters}+`, unknown: '?' }[this.waiterCounts]);
    cells.waiters.classList.toggle('some', lock.waiters > 0);
    say(cells.priority, lock.priority ?? '–');
    cells.priority.dataset.level = lock.priority ?? '';
    say(cells.node, shown(lock.node) || '–');
    cells.node.title = shown(lock.node);
  }

  lockAt(event) {
    const element = event.target.closest('.row');
    return this.locks[this.rows.find((row) => row.element === element)?.number];
  }

  click(event) {
    const lock = (event.isTrusted && this.touched) || this.lockAt(event);
    this.touched = null;
    // A drag that selects text ends with a click too.
    if (!lock || (event.isTrusted && !getSelection().isCollapsed && this.scroll.contains(getSelection().anchorNode))) return;
    const number = this.locks.findIndex(({ id }) => id === lock.id);
    this.at = number < 0 ? null : number;
    this.draw();
    this.onOpen(lock);
  }

  key(event) {
    const page = Math.max(1, Math.floor(this.scroll.clientHeight / ROW) - 1);
    const last = this.locks.length - 1;
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
    if (event.key in steps) {
      event.preventDefault();
      const next = this.at === null && steps[event.key] !== Infinity ? 0 : (this.at ?? 0) + steps[event.key];
      this.choose(Math.max(0, Math.min(last, next)));
    } else if ((event.key === 'Enter' || event.key === ' ') && this.locks[this.at]) {
      event.preventDefault();
      this.onOpen(this.locks[this.at]);
    }
  }

  choose(number) {
    if (!this.locks[number]) return;
    this.at = number;
    const top = number * ROW;
    const { scrollTop, clientHeight } = this.scroll;
    if (top < scrollTop) this.scroll.scrollTop = top;
    else if (top + ROW > scrollTop + clientHeight) this.scroll.scrollTop = top + ROW - clientHeight;
    this.draw();
  }
}
