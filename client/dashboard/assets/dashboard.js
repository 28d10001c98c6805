// Keeps the server-rendered page current, applies filters as they are typed, and shows `why` for a selected flow.

import { fit, reset } from "./map.js";

const RETRY_SECONDS = 3;
const TYPING_MS = 200;
/** Longer than the server waits for the agent. */
const TIMEOUT_MS = { GET: 65000, POST: 90000 };

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * The server chooses the interval by the cluster's size.
 * @param {Document} page
 */
const intervalOf = (page) => Number(page.body.dataset.refreshSeconds ?? RETRY_SECONDS);

let refreshSeconds = intervalOf(document);
let isPaused = false;
let timer = 0;
/** The numbers of the latest requests. The responses to older ones are ignored. */
const latest = { page: 0, why: 0 };
/**
 * The button or edge whose diagnosis is shown.
 * @type {HTMLElement | SVGElement | null}
 */
let selected = null;

/**
 * Makes the children of `old` equal to those of `fresh`. Nodes that stay are changed in place, so they keep their focus,
 * scroll position and typed text.
 * @param {Element} old
 * @param {Element} fresh
 */
function patchChildren(old, fresh) {
  /** @param {Node} node */
  const key = (node) => `${node.nodeName}#${node instanceof Element ? node.id : ""}`;
  /** @type {Map<string, ChildNode[]>} */
  const spare = new Map();
  for (const node of old.childNodes) {
    if (!spare.get(key(node))?.push(node)) spare.set(key(node), [node]);
  }
  const wanted = [...fresh.childNodes].map((node) => {
    const kept = spare.get(key(node))?.shift();
    if (kept && !kept.isEqualNode(node)) patch(kept, node);
    return kept ?? node;
  });
  for (const node of [...spare.values()].flat()) node.remove();
  let next = old.firstChild;
  for (const node of wanted) {
    if (node === next) next = node.nextSibling;
    else old.insertBefore(node, next);
  }
}

/**
 * @param {Node} old
 * @param {Node} fresh
 */
function patch(old, fresh) {
  if (!(old instanceof Element && fresh instanceof Element)) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  // The fields already hold what the user has entered.
  if (old instanceof HTMLFormElement) return;
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patchChildren(old, fresh);
}

/**
 * Fetches HTML from the dashboard. Any other outcome becomes a message in an element with the id `banner`.
 * @param {string} url
 * @param {"GET" | "POST"} method
 * @returns {Promise<{ok: boolean, page: Document}>}
 */
async function load(url, method) {
  let message = "The dashboard does not respond. If it was restarted, open the new URL that it printed.";
  const controller = new AbortController();
  const timeout = setTimeout(() => controller.abort(), TIMEOUT_MS[method]);
  try {
    const response = await fetch(url, { method, signal: controller.signal });
    const text = await response.text();
    if (response.headers.get("content-type")?.startsWith("text/html")) {
      return { ok: response.ok, page: new DOMParser().parseFromString(text, "text/html") };
    }
    message = text || message;
  } catch {
    // The default message applies.
  } finally {
    clearTimeout(timeout);
  }
  const page = document.implementation.createHTMLDocument();
  const banner = page.body.appendChild(Object.assign(page.createElement("div"), { id: "banner" }));
  banner.append(Object.assign(page.createElement("div"), { className: "failure", textContent: message }));
  return { ok: false, page };
}

/** Updates the page now. After a failure, the last content stays below the banner. */
async function refresh() {
  clearTimeout(timer);
  const request = ++latest.page;
  const { ok, page } = await load(location.href, "GET");
  if (request !== latest.page) return;
  const focused = document.activeElement;
  for (const id of ok ? ["identity", "banner", "main"] : ["banner"]) {
    const fresh = page.getElementById(id);
    if (fresh) patchChildren(byId(id), fresh);
  }
  // A row that has moved has lost the focus.
  if (focused !== document.activeElement && (focused instanceof HTMLElement || focused instanceof SVGElement)) {
    focused.focus({ preventScroll: true });
  }
  document.body.classList.toggle("stale", !ok);
  refreshSeconds = intervalOf(page);
  showState();
  timer = setTimeout(tick, refreshSeconds * 1000);
}

function tick() {
  if (!isPaused && !document.hidden) void refresh();
}

function showState() {
  const isStale = document.body.classList.contains("stale");
  byId("pause").textContent = isPaused ? "Paused" : isStale ? "Retrying" : refreshSeconds > RETRY_SECONDS ? `Every ${refreshSeconds} s` : "Live";
  document.body.classList.toggle("paused", isPaused);
  for (const element of document.querySelectorAll("[data-flow]")) {
    element.classList.toggle("selected", element.getAttribute("data-flow") === selected?.dataset.flow);
  }
  fit();
}

/**
 * Shows another filter or table page without loading a new document.
 * @param {string} url
 * @param {number} delayMs
 */
function navigate(url, delayMs) {
  history.replaceState(null, "", url);
  latest.page++;
  clearTimeout(timer);
  timer = setTimeout(refresh, delayMs);
}

/** @param {HTMLFormElement} form */
function applyFilter(form) {
  reset();
  const fields = [...new FormData(form)].map(([name, value]) => [name, String(value)]);
  navigate(`?${new URLSearchParams(fields.filter(([, value]) => value))}`, TYPING_MS);
}

/** @param {HTMLElement | SVGElement} element */
async function diagnose(element) {
  selected = element;
  byId("panel").hidden = false;
  showState();
  byId("diagnosis").replaceChildren(
    Object.assign(document.createElement("p"), { className: "empty", textContent: "Probing the connection…" }),
  );
  const query = new URLSearchParams(location.search);
  query.set("flow", element.dataset.flow ?? "");
  const request = ++latest.why;
  const { page } = await load(`why?${query}`, "POST");
  if (request === latest.why) byId("diagnosis").replaceChildren(...(page.getElementById("banner") ?? page.body).childNodes);
}

function closePanel() {
  if (byId("panel").contains(document.activeElement)) selected?.focus();
  byId("panel").hidden = true;
  selected = null;
  showState();
}

document.addEventListener("click", (event) => {
  const target = event.target instanceof Element && event.target.closest("[data-flow], [data-in-place][href], button");
  if (!(target instanceof HTMLElement || target instanceof SVGElement)) return;
  if (target.dataset.flow) {
    void diagnose(target);
  } else if (target.id === "close") {
    closePanel();
  } else if (target.id === "pause") {
    isPaused = !isPaused;
    showState();
    tick();
  } else if (target instanceof HTMLAnchorElement && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    navigate(target.href, 0);
  }
});

document.addEventListener("keydown", (event) => {
  const { target, key } = event;
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (key === "Escape") {
    closePanel();
  } else if (key === "/" && !(target instanceof HTMLInputElement)) {
    event.preventDefault();
    document.getElementById("q")?.focus();
  } else if (key === "d" && !(target instanceof HTMLInputElement)) {
    byId("panel").focus();
  } else if ((key === "Enter" || key === " ") && target instanceof SVGElement && target.dataset.flow) {
    event.preventDefault();
    if (!event.repeat) void diagnose(target);
  }
});

document.addEventListener("input", ({ target }) => {
  const form = target instanceof Element && target.closest("form");
  if (form) applyFilter(form);
});

document.addEventListener("submit", (event) => {
  event.preventDefault();
  if (event.target instanceof HTMLFormElement) applyFilter(event.target);
});

document.addEventListener("visibilitychange", tick);

// The cookie holds the token from now on.
const address = new URL(location.href);
address.searchParams.delete("token");
history.replaceState(null, "", address);
document.body.classList.toggle("stale", byId("banner").hasChildNodes());
showState();
timer = setTimeout(tick, refreshSeconds * 1000);
