// Tables that sort, keep the names of their rows in view, and can be copied.
"use strict";

function numberIn(cell) {
  const number = cell.textContent.replace(/[×,]/g, "").replaceAll("−", "-").match(/^\s*>?\s*([-+]?[\d.]+(e[-+]?\d+)?)/);
  return number ? +number[1] : null;
}

// Rows in the order of a column. Numbers are sorted by value, and words among them stay last.
function sorted(rows, column, sign) {
  const numbers = new Map(rows.map((row) => [row, numberIn(row.cells[column])]));
  const isNumeric = [...numbers.values()].filter((value) => value !== null).length * 2 > rows.length;
  return [...rows].sort((a, b) => {
    if (!isNumeric) return sign * a.cells[column].textContent.trim().localeCompare(b.cells[column].textContent.trim(), "en", { numeric: true });
    const [x, y] = [numbers.get(a), numbers.get(b)];
    return x === null || y === null ? (x === null) - (y === null) : sign * (x - y);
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
    // Headings can only stay at the top of the window if their table does not scroll sideways.
    box.classList.toggle("fits", table.offsetWidth <= box.clientWidth);
  });
  for (const each of [table, box]) observer.observe(each);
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
  makeSortable(box, heads, rows);
  const path = `tables/${box.dataset.name}`;
  box.after(element("div", { class: "controls" }, copyButton("Copy as LaTeX", `${path}.tex`), copyButton("Copy as CSV", `${path}.csv`)));
}
