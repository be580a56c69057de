// Tables that sort, keep the names of their rows in view, and can be copied.
"use strict";

const UNITS = { ns: 1e-9, µs: 1e-6, us: 1e-6, ms: 1e-3, min: 60, h: 3600 }; // in seconds
const PREFIXES = { k: 1e3, M: 1e6, G: 1e9, T: 1e12 }; // of bytes and of bits
const NUMBER = /[-+]?\d*\.?\d+(?:e[-+]?\d+)?/.source;
// A number may be a bound, have a divisor as in "1 / 4" but not "5 / 0 / 0", and have a unit.
const VALUE = new RegExp(`^(?:at least|at most|[<>≤≥~\\s])*(${NUMBER})(?: ?/ ?(${NUMBER})(?![\\d.]| ?/))? ?([a-zA-Zµ]*)`);

// The value with which a cell begins, or null if it begins with a word.
function numberIn(cell) {
  const [, number, divisor = 1, unit] = cell.textContent.replace(/[×,]/g, "").replaceAll("−", "-").match(VALUE) ?? [];
  const factor = Object.hasOwn(UNITS, unit) ? UNITS[unit] : /^[kMGT](B|bit)$/.test(unit) ? PREFIXES[unit[0]] : 1;
  return number === undefined ? null : (+divisor ? number / divisor : +number) * factor;
}

// Rows in the order of a column. Numbers are sorted by value; words and then empty cells follow them.
function sorted(rows, column, sign) {
  const keys = new Map(rows.map((row) => {
    const number = numberIn(row.cells[column]), text = row.cells[column].textContent.trim();
    return [row, { number, text, kind: number !== null ? 0 : text ? 1 : 2 }];
  }));
  return [...rows].sort((first, second) => {
    const [a, b] = [keys.get(first), keys.get(second)];
    return a.kind - b.kind || sign * (a.number - b.number || a.text.localeCompare(b.text, "en", { numeric: true }));
  });
}

function makeSortable(box, heads, rows) {
  const key = `${box.dataset.name}.sort`;
  function show() {
    const [, column = -1, down] = (state.get(key) ?? "").match(/^(\d+)(-?)$/) ?? [];
    box.querySelector("tbody").append(...(heads[column] ? sorted(rows, +column, down ? -1 : 1) : rows));
    heads.forEach((head, i) => head.setAttribute("aria-sort", i !== +column ? "none" : down ? "descending" : "ascending"));
  }
  heads.forEach((head, i) => {
    const click = () => {
      const next = { none: `${i}`, ascending: `${i}-`, descending: null }[head.getAttribute("aria-sort")];
      remember(box.dataset.anchor, { [key]: next });
      show();
    };
    if (!/\s/.test(head.textContent.trim())) head.style.whiteSpace = "nowrap"; // or 7.5e-06 would be cut in two
    head.replaceChildren(element("button", { type: "button", class: "sort", title: "Sort by this column", click }, head.textContent.trim()));
  });
  views.push(show);
  show();
}

// The leading columns that name a row stay in view. On a phone, the last one shows them all.
function keepNamesInView(box, heads, rows) {
  const table = box.querySelector("table"), count = +table.dataset.names;
  for (const row of table.rows) {
    [...row.cells].slice(0, count).forEach((cell, i) => {
      cell.classList.add("name", i < count - 1 ? "earlier" : "last");
      cell.style.left = `var(--left-${i})`;
    });
  }
  for (const row of count > 1 ? rows : []) {
    const names = [...row.cells].slice(0, count).map((cell, i) => {
      const text = cell.textContent.trim(), head = heads[i].textContent.trim();
      return numberIn(cell) !== null && head ? `${head} = ${text}` : text;
    });
    const last = row.cells[count - 1];
    last.dataset.before = names.slice(0, -1).filter(Boolean).join(", ");
    last.dataset.heading = names.at(-1).slice(0, -last.textContent.trim().length);
  }
  const observer = new ResizeObserver(() => {
    let left = 0;
    heads.slice(0, count).forEach((head, i) => {
      table.style.setProperty(`--left-${i}`, `${left}px`);
      left += head.getBoundingClientRect().width;
    });
    table.classList.toggle("pinned", left < 0.7 * box.clientWidth); // or they would hide the numbers
    box.classList.toggle("fits", table.offsetWidth <= box.clientWidth);
  });
  for (const each of [table, box]) observer.observe(each);
}

// Sticky headings only follow the window if their table does not scroll sideways. Move the others.
function keepHeadingsInView(box) {
  const head = box.querySelector("thead");
  addEventListener("scroll", () => {
    const { top, height } = box.getBoundingClientRect();
    head.style.setProperty("--down", `${Math.max(0, Math.min(-top, height - 2 * head.offsetHeight))}px`);
  }, { passive: true });
}

function copyButton(label, path) {
  let timer;
  const button = element("button", { type: "button", click: async () => {
    const text = await fileAt(path);
    try {
      await navigator.clipboard.writeText(text);
    } catch { // not allowed, or the page came by plain http
      const area = element("textarea", {}, text);
      button.after(area);
      area.select();
      document.execCommand("copy");
      area.remove();
    }
    button.textContent = "Copied";
    clearTimeout(timer);
    timer = setTimeout(() => (button.textContent = label), 1500);
  } }, label);
  return button;
}

for (const box of document.querySelectorAll(".table[data-name]")) {
  // A row of headings that several columns share may stand above the columns' own.
  const heads = [...box.querySelectorAll("thead tr:last-child th")], rows = [...box.querySelectorAll("tbody tr")];
  keepNamesInView(box, heads, rows);
  keepHeadingsInView(box);
  makeSortable(box, heads, rows);
  const path = `tables/${box.dataset.name}`;
  box.after(element("div", { class: "controls" }, copyButton("Copy as LaTeX", `${path}.tex`), copyButton("Copy as CSV", `${path}.csv`)));
}
