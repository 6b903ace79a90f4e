// Keeps dashboards open in headless Chromium: node dashboard.mjs URL…
// It prints "open". For each line that it then reads, it prints a JSON array with the state of each dashboard. A line that is not empty names
// a file for a screenshot of the first one. It ends with its input.

import { createInterface } from 'node:readline';
import { Browser } from './browser.mjs';

/** Runs before the page's own scripts, and keeps each line of each response that they fetch, including the event stream. */
const RECORDER = `{
  const fetchUnrecorded = window.fetch;
  window.received = [];
  const record = async (body) => {
    let rest = '';
    for await (const text of body.pipeThrough(new TextDecoderStream())) {
      const lines = (rest + text).split('\\n');
      rest = lines.pop();
      window.received.push(...lines);
    }
    window.received.push(rest);
  };
  window.fetch = async (...request) => {
    const response = await fetchUnrecorded(...request);
    record(response.clone().body).catch(() => {});
    return response;
  };
}`;

const STATE = `({
  is_live: document.getElementById('live').textContent === 'live',
  held: document.getElementById('t-held').textContent,
  row_count: Number(document.getElementById('grid').getAttribute('aria-rowcount')) - 1,
  owners: Object.fromEntries([...document.querySelectorAll('#long .row:not([hidden])')].map(
    (row) => [row.querySelector('.key').textContent, row.querySelector('.owner-name').textContent],
  )),
  html: document.documentElement.outerHTML,
  received: window.received.splice(0),
})`;

async function open(browser, url) {
  // A dashboard in a background tab makes no requests, and is not drawn.
  const page = await browser.page('about:blank', { newWindow: true });
  await page.send('Page.addScriptToEvaluateOnNewDocument', { source: RECORDER });
  await page.send('Page.navigate', { url });
  await page.until('the page is live', 'document.getElementById("live").textContent === "live"', 120_000);
  return page;
}

const browser = new Browser();
try {
  const pages = [];
  for (const url of process.argv.slice(2)) pages.push(await open(browser, url));
  console.log('open');
  for await (const screenshot of createInterface({ input: process.stdin })) {
    if (screenshot) await pages[0].picture(screenshot, 'png');
    console.log(JSON.stringify(await Promise.all(pages.map(async (page) => ({ ...(await page.run(STATE)), errors: page.complaints })))));
  }
} finally {
  await browser.close();
}
process.exit(0);
