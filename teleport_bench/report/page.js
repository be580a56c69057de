// What all pages share: the address that keeps the reader's choices, and the packed data.
// A page can be read without its scripts. page_data.py writes their data.
"use strict";

// ---- the address: an anchor, and the choices behind a ?
let anchor, state;
const views = []; // functions that show the state

function readAddress() {
  const [, place, query] = location.hash.match(/^#?([^?]*)\??(.*)$/);
  anchor = place;
  state = new URLSearchParams(query);
}
function addressOf(place) {
  const query = state.toString();
  return `#${place}${query && "?" + query}`;
}
// Keep the choices in an item, by key; null is the default. The address then leads to that item.
// Back returns to the view before, unless this only corrects the last choice.
function remember(place, choices, isCorrection = false) {
  for (const [key, value] of Object.entries(choices)) {
    if (value === null) state.delete(key); else state.set(key, value);
  }
  anchor = place;
  history[isCorrection ? "replaceState" : "pushState"](null, "", addressOf(anchor));
}
function goToAnchor() {
  const target = document.getElementById(anchor), folded = target?.nextElementSibling;
  if (folded?.matches("details.folded")) folded.open = true;
  target?.scrollIntoView();
}
readAddress();
addEventListener("hashchange", () => {
  readAddress();
  for (const show of views) show();
  goToAnchor();
});
// Links within the page keep the choices, unless they bring their own.
document.addEventListener("click", (event) => {
  const link = event.target.closest('a[href^="#"]');
  if (!link) return;
  event.preventDefault();
  const address = link.getAttribute("href");
  location.hash = address.includes("?") ? address : addressOf(address.slice(1));
  readAddress();
  goToAnchor();
});

// ---- elements
function element(name, attributes = {}, ...children) {
  const made = ["svg", "path"].includes(name) ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") made.addEventListener(key, value); else made.setAttribute(key, value);
  }
  made.append(...children);
  return made;
}

// ---- packed data, and the files that links lead to
const bytesOf = (base64) => {
  const text = atob(base64), bytes = new Uint8Array(text.length);
  for (let i = 0; i < text.length; i++) bytes[i] = text.charCodeAt(i);
  return bytes;
};
function unpack(name) {
  const packed = new Blob([bytesOf(document.getElementById(`${name}.`).textContent)]);
  return new Response(packed.stream().pipeThrough(new DecompressionStream("gzip"))).text();
}
let files; // only unpacked when one is wanted
async function fileAt(path) {
  files ??= unpack("files").then(JSON.parse);
  const { text, base64 } = (await files)[path];
  return text ?? bytesOf(base64);
}
function save(name, content) {
  const address = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  element("a", { href: address, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(address), 60000);
}
// The page may have been sent without its folder, so it saves these files from its own copies.
document.addEventListener("click", async (event) => {
  const path = event.target.closest("a[download]")?.getAttribute("href");
  if (!path || event.defaultPrevented) return;
  event.preventDefault();
  save(path.split("/").at(-1), await fileAt(path));
});
