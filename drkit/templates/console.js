// Updates a page while it waits for an answer, and says when it is stale. The server renders everything.
"use strict";

const notices = () => document.getElementById("notices");
const lastHtml = new Map();
let staleAt = Infinity;

/** Tell the server the viewer's time zone. Return whether this page was rendered for another one. */
function reportZone() {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  document.cookie = `drkit-zone=${zone}; path=/; max-age=31536000; samesite=strict`;
  return notices().dataset.zone !== zone;
}

/** Replace an element if the server's version has changed. Keep the focus, and what the user has entered. */
function replace(old, fresh) {
  const selection = getSelection();
  if (lastHtml.get(old.localName) === fresh.outerHTML || (!selection.isCollapsed && old.contains(selection.anchorNode))) {
    return;
  }
  lastHtml.set(old.localName, fresh.outerHTML);
  const key = (control) =>
    [control.type, control.name, control.href, control.matches("button, [type=radio]") && control.value].join();
  const controls = (parent) => [...parent.querySelectorAll("a, button, input:not([type=hidden]), select")];
  const before = new Map(controls(old).map((control) => [key(control), control]));
  const focused = key(document.activeElement);
  old.replaceWith(fresh);
  for (const control of controls(fresh)) {
    if (before.get(key(control))?.dataset.edited) {
      const { value, checked } = before.get(key(control));
      Object.assign(control, { value, checked }).dataset.edited = "yes";
    }
    if (key(control) === focused) control.focus({ preventScroll: true });
  }
}

function startClock() {
  const seconds = notices().dataset.freshSeconds;
  staleAt = seconds === undefined ? Infinity : Date.now() + 1000 * seconds;
}

/** Return the server's complete answer for this page, or null if the connection fails before or during it. */
async function fetchPage() {
  try {
    const response = await fetch(location.href);
    return { ok: response.ok, text: await response.text() };
  } catch {
    return null;
  }
}

/** Request the page again until the server has nothing more to add. */
async function update(delay) {
  let isUpdating = true;
  while (isUpdating) {
    await new Promise((resolve) => setTimeout(resolve, delay));
    delay = Math.min(2 * delay + 100, 1000);
    if (document.hidden) continue;
    const response = await fetchPage();
    document.getElementById("offline").hidden = response !== null;
    if (response === null) continue;
    if (!response.ok) return location.reload();
    const page = new DOMParser().parseFromString(response.text, "text/html");
    isUpdating = "updating" in page.getElementById("notices").dataset;
    document.title = page.title;
    for (const selector of ["main", "footer", "#notices"]) {
      replace(document.querySelector(selector), page.querySelector(selector));
    }
    startClock();
  }
}

document.addEventListener("input", (event) => (event.target.dataset.edited = "yes"));
document.addEventListener("click", async ({ target }) => {
  if (target.matches("[data-print]")) print();
  if (target.matches("[data-copy]")) {
    await navigator.clipboard.writeText(target.dataset.copy);
    target.textContent = "Copied";
  }
});

lastHtml.set("main", document.querySelector("main").outerHTML);
startClock();
setInterval(() => Date.now() > staleAt && document.getElementById("stale")?.removeAttribute("hidden"), 1000);
if (reportZone() || "updating" in notices().dataset) update(0);
