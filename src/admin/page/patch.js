// Brings a part of the page up to date without replacing it, so that a selection, the focus and an open menu survive.

/** @typedef {Element & { handlers?: Record<string, (event: Event) => void> }} Wired */

/**
 * Makes `handler` the element's only listener for `type`.
 * @param {Wired} element
 * @param {string} type
 * @param {(event: Event) => void} handler
 */
export function listen(element, type, handler) {
  element.handlers ??= {};
  if (!(type in element.handlers)) element.addEventListener(type, (event) => element.handlers[type](event));
  element.handlers[type] = handler;
}

/** @param {Node} node */
const identityOf = (node) => `${node.nodeName} ${node.dataset?.at ?? node.getAttribute?.('class') ?? ''}`;

/**
 * Gives `place` the content of `children`. An element that can move needs a `data-at` that identifies it.
 * @param {Element} place
 * @param {...(Node | string | null | false | Array)} children
 */
export function patch(place, ...children) {
  const wanted = children.flat(Infinity).filter((child) => child).map((child) => (typeof child === 'string' ? new Text(child) : child));
  const present = Map.groupBy([...place.childNodes], identityOf);
  const nodes = wanted.map((model) => {
    const node = present.get(identityOf(model))?.shift();
    return node ? update(node, model) : model;
  });
  for (const unused of [...present.values()].flat()) unused.remove();
  // Moving a node ends what the user does in it, so the others are put around that one.
  const inUse = [document.activeElement, getSelection().anchorNode];
  const fixed = nodes.find((node) => node.parentNode === place && inUse.some((used) => node.contains(used)));
  let next = null;
  for (const node of nodes.toReversed()) {
    if (node === fixed) {
      while (node.nextSibling !== next) node.before(node.nextSibling);
    } else if (node.parentNode !== place || node.nextSibling !== next) {
      place.insertBefore(node, next);
    }
    next = node;
  }
}

/**
 * @param {Node} node
 * @param {Node} model
 * @returns {Node} `node`, which now looks like `model`
 */
function update(node, model) {
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
    return node;
  }
  for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) === value) continue;
    // The page's policy forbids the attribute, but not the property.
    if (name === 'style') node.style.cssText = value;
    else node.setAttribute(name, value);
  }
  for (const [type, handler] of Object.entries(model.handlers ?? {})) listen(node, type, handler);
  const choice = model instanceof HTMLSelectElement && node !== document.activeElement ? model.value : null;
  patch(node, [...model.childNodes]);
  if (choice !== null) node.value = choice;
  return node;
}
