// Fits the service map to the window, and zooms and pans it. Panning is the canvas's own scrolling.
// The geometry is in CSS variables of the root element, which a refresh does not change.

/** A map that would have to be smaller to fit the window's height scrolls vertically instead. */
const MIN_READABLE = 0.75;
const MAX_FITTED = 1.15;
const MAX_SCALE = 3;
const STEP = 1.3;
const MIN_HEIGHT_PX = 420;
/** The space below the canvas, for the legend. */
const FOOTER_PX = 52;
const DRAG_PX = 4;

let scale = 1;
let fittedScale = 1;
/**
 * The distance that the mouse has moved since a press on the canvas, or null after any other press.
 * @type {number | null}
 */
let dragged = null;
/** The distance between two fingers. */
let spread = 0;

/** @type {(name: string, value: number) => void} */
const set = (name, value) => document.documentElement.style.setProperty(`--map-${name}`, String(value));
/** @param {Event} event */
const canvasOf = ({ target }) => (target instanceof Element ? target.closest("#canvas") : null);

/** Finds the largest scale at which the groups, wrapped into rows, fit. A map that the user has zoomed stays as it is. */
export function fit() {
  const [canvas, world] = [document.getElementById("canvas"), document.getElementById("world")];
  if (!canvas || !world || scale !== fittedScale) return;
  const { scrollTop, clientWidth } = canvas;
  const below = innerHeight - (canvas.getBoundingClientRect().top + scrollY) - FOOTER_PX;
  const height = below >= MIN_HEIGHT_PX ? below : innerHeight * 0.75;
  set("width", 0);
  scale = Math.min(MAX_FITTED, clientWidth / (world.offsetWidth + 1));
  for (;;) {
    set("width", Math.floor(clientWidth / scale));
    if (world.offsetHeight * scale <= height || scale <= MIN_READABLE) break;
    scale = Math.max(MIN_READABLE, scale - 0.05);
  }
  fittedScale = scale;
  set("scale", scale);
  set("height", Math.min(Math.max(height, innerHeight * 0.85), Math.ceil(world.offsetHeight * scale)) + 1);
  canvas.scrollTop = scrollTop;
}

/** Discards the user's zoom. */
export function reset() {
  fittedScale = scale;
  fit();
}

/**
 * @param {number} factor
 * @param {{x: number, y: number}} [anchor] The point of the window that stays in place; by default the canvas's centre.
 */
function zoom(factor, anchor) {
  const canvas = document.getElementById("canvas");
  if (!canvas) return;
  const box = canvas.getBoundingClientRect();
  const [x, y] = anchor ? [anchor.x - box.x, anchor.y - box.y] : [box.width / 2, box.height / 2];
  const [left, top] = [(canvas.scrollLeft + x) / scale, (canvas.scrollTop + y) / scale];
  scale = Math.max(fittedScale / 3, Math.min(MAX_SCALE, scale * factor));
  set("scale", scale);
  canvas.scrollTo(left * scale - x, top * scale - y);
}

/** @param {string | null} key */
function command(key) {
  if (key === "+" || key === "=") zoom(STEP);
  else if (key === "-") zoom(1 / STEP);
  else if (key === "0") reset();
}

/** @param {TouchEvent} event */
function pinch(event) {
  if (event.touches.length !== 2 || !canvasOf(event)) return;
  if (event.cancelable) event.preventDefault();
  const [a, b] = [event.touches[0], event.touches[1]];
  const before = spread;
  spread = Math.hypot(a.clientX - b.clientX, a.clientY - b.clientY);
  if (event.type === "touchmove" && before) zoom(spread / before, { x: (a.clientX + b.clientX) / 2, y: (a.clientY + b.clientY) / 2 });
}

document.addEventListener("touchstart", pinch, { passive: false });
document.addEventListener("touchmove", pinch, { passive: false });

// A plain wheel scrolls. A pinch on a touchpad arrives with `ctrlKey`.
document.addEventListener("wheel", (event) => {
  if (!(event.ctrlKey || event.metaKey) || !canvasOf(event)) return;
  event.preventDefault();
  zoom(STEP ** Math.max(-1, Math.min(1, -event.deltaY / 30)), event);
}, { passive: false });

document.addEventListener("keydown", ({ key, target, ctrlKey, metaKey, altKey }) => {
  if (!(ctrlKey || metaKey || altKey || target instanceof HTMLInputElement)) command(key);
});

document.addEventListener("mousedown", (event) => {
  dragged = event.target instanceof Element && event.target.closest("#world") ? 0 : null;
});

document.addEventListener("mousemove", ({ buttons, movementX, movementY }) => {
  if (dragged === null || buttons !== 1) return;
  dragged += Math.hypot(movementX, movementY);
  document.getElementById("canvas")?.scrollBy(-movementX, -movementY);
});

document.addEventListener("dragstart", (event) => {
  if (dragged !== null) event.preventDefault();
});

document.addEventListener("click", (event) => {
  // The end of a drag selects nothing. A click by keyboard has no `detail`.
  if (event.detail && (dragged ?? 0) > DRAG_PX) {
    event.preventDefault();
    event.stopPropagation();
  } else if (event.target instanceof Element) {
    command(event.target.getAttribute("data-zoom"));
  }
}, { capture: true });

addEventListener("resize", fit);
