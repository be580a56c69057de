// Figures on any axis, tables that sort and can be copied, and an address that keeps all of that.
// The page is complete without it. Data: see `_dump_page_data` in build.py.
"use strict";
const data = JSON.parse(document.getElementById("data").textContent);
const WIDTH = 400, HEIGHT = 290, LEFT = 56, RIGHT = 18, TOP = 24, BOTTOM = 40; // of a panel

// ---- state: what the reader chose, behind a ? after the anchor
const [, anchor, query] = location.hash.match(/^#?([^?]*)\??(.*)$/);
const state = new URLSearchParams(query);
let place = anchor;

function remember(key, value, initial) {
  if (String(value) === String(initial)) state.delete(key); else state.set(key, value);
  keepAddress();
}
function keepAddress() {
  const chosen = state.toString();
  history.replaceState(null, "", `#${place}${chosen && "?" + chosen}`);
}
addEventListener("hashchange", () => {
  place = location.hash.slice(1).split("?")[0];
  if (state.size) keepAddress();
});

// ---- small helpers
function element(name, attributes = {}, ...children) {
  const svg = ["svg", "path", "line", "text", "g", "circle", "rect", "clipPath"].includes(name);
  const made = svg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") made.addEventListener(key, value); else made.setAttribute(key, value);
  }
  made.append(...children);
  return made;
}
function written(value) {
  if (value === 0 || typeof value !== "number") return String(value);
  const size = Math.abs(value);
  for (const [unit, letter] of [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e4, "k"]]) {
    if (size >= unit) return +(value / (unit === 1e4 ? 1e3 : unit)).toPrecision(4) + letter;
  }
  return size < 1e-3 ? value.toExponential(2).replace(/\.?0+e/, "e") : String(+value.toPrecision(4));
}

// ---- scales: from values to pixels, with the values that get a label
function scale(low, high, from, to, log) {
  if (low === high) [low, high] = log ? [low / 2, high * 2] : [low - 0.5, high + 0.5];
  const f = log ? Math.log10 : (v) => v;
  const [a, b] = [f(low), f(high)];
  const at = (v) => from + ((f(v) - a) / (b - a)) * (to - from);
  at.ticks = log ? logTicks(low, high) : linearTicks(low, high);
  return at;
}
function linearTicks(low, high) {
  const rough = (high - low) / 6, power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 2.5, 5, 10].find((m) => m * power >= rough);
  const first = Math.ceil(low / step - 1e-9), last = Math.floor(high / step + 1e-9);
  return Array.from({ length: last - first + 1 }, (_, i) => +((first + i) * step).toPrecision(12));
}
function logTicks(low, high) {
  const decades = Math.log10(high / low), found = [];
  const parts = decades < 1.5 ? [1, 2, 3, 5, 7] : decades < 4 ? [1, 3] : [1];
  for (let e = Math.floor(Math.log10(low)); e <= Math.log10(high); e++) {
    if (decades < 8 || e % 2 === 0) found.push(...parts.map((m) => +`${m}e${e}`));
  }
  return found.filter((v) => v >= low * 0.999 && v <= high * 1.001);
}

// ---- markers, named as in matplotlib
function marker(kind, x, y, size = 3.2) {
  const shapes = { s: [4, 45], D: [4, 0], d: [4, 0], "^": [3, -90], v: [3, 90], "<": [3, 180], ">": [3, 0], p: [5, -90], h: [6, -90], 8: [8, 22.5], "*": [10, -90], P: [12, 15], X: [12, 60] };
  const [corners, turn] = shapes[kind] ?? [16, 0];
  const inner = { "*": 0.45, P: 0.5, X: 0.5 }[kind];
  const points = Array.from({ length: corners }, (_, i) => {
    const angle = ((turn + (360 * i) / corners) * Math.PI) / 180;
    const dented = inner && (kind === "*" ? i % 2 : i % 3 === 1);
    const r = size * (kind === "o" ? 1 : 1.3) * (dented ? inner : 1);
    return `${(x + r * Math.cos(angle) * (kind === "d" ? 0.6 : 1)).toFixed(1)} ${(y + r * Math.sin(angle)).toFixed(1)}`;
  });
  return `M${points.join("L")}Z`;
}
const dashes = (method) => method.dashes.map((d) => 1.6 * d).join(" ");

// ---- a figure: controls, legend, and a drawing for each panel
function makeFigure(name, figure) {
  const place = document.getElementById(name), image = place.querySelector("img");
  const own = (key) => `${name}.${key}`;
  const lines = figure.panels.flatMap((panel) => panel.lines);
  const methods = [...new Set(lines.map((line) => line.method))].sort((a, b) => a - b);
  const axes = Object.keys(figure.axes), metric = figure.y;
  const chosen = {
    x: axes.includes(state.get(own("x"))) ? state.get(own("x")) : figure.x,
    logx: null, // until the reader says: where costs lie far apart
    logy: (state.get(own("logy")) ?? String(metric.log)) === "true",
    whole: state.get(own("whole")) === "true", // or the part of y that the suite asks for
    off: new Set((state.get(own("off")) ?? "").split(",").filter(Boolean).map(Number)),
  };
  if (state.has(own("logx"))) chosen.logx = state.get(own("logx")) === "true";

  // a grid of panels keeps its rows, unless they would become too narrow
  const isGrid = figure.columns > 1 && figure.columns <= 4;
  const panels = element("div", isGrid ? { class: "panels in-rows", style: `--columns: ${figure.columns}` } : { class: "panels" });
  const logx = element("input", { type: "checkbox", change: () => choose("logx", logx.checked, null) });
  const logy = element("input", { type: "checkbox", change: () => choose("logy", logy.checked, metric.log) });
  const whole = element("input", { type: "checkbox", change: () => choose("whole", whole.checked, false) });
  const select = element("select", { change: () => { chosen.logx = null; state.delete(own("logx")); choose("x", select.value, figure.x); } },
    ...axes.map((axis) => element("option", { value: axis }, figure.axes[axis])));
  select.value = chosen.x;
  const legend = element("div", { class: "legend", role: "group", "aria-label": "Methods shown" });
  for (const index of methods) {
    const method = figure.methods[index];
    const key = element("svg", { width: 34, height: 12, "aria-hidden": "true" },
      element("path", { d: "M0 6H34", stroke: method.colour, "stroke-width": 1.6, "stroke-dasharray": dashes(method) }),
      element("path", { d: marker(method.marker, 17, 6), fill: method.colour }));
    legend.append(element("button", {
      type: "button", "aria-pressed": !chosen.off.has(index), title: "Click: hide or show. Double click: show only this one.",
      click: () => toggle(chosen.off.has(index) ? [...chosen.off].filter((i) => i !== index) : [...chosen.off, index]),
      dblclick: () => toggle(methods.filter((i) => i !== index)),
    }, key, method.label));
  }
  if (lines.some((line) => line.low.some((v, i) => v !== line.high[i]))) legend.append("mean over the seeds, from the lowest to the highest");
  function toggle(off) {
    chosen.off = new Set(off);
    methods.forEach((index, i) => legend.children[i].setAttribute("aria-pressed", !chosen.off.has(index)));
    remember(own("off"), [...chosen.off].sort((a, b) => a - b).join(), "");
    draw();
  }
  function choose(key, value, initial) {
    chosen[key] = value;
    remember(own(key), value, initial);
    draw();
  }
  function draw() {
    const shown = figure.panels.map((panel) => ({
      title: panel.title, axis: panel.y_axis, notes: panel.notes,
      lines: panel.lines.filter((line) => !chosen.off.has(line.method))
        .map((line) => ({ ...line, method: figure.methods[line.method], x: line.x[chosen.x] })),
    }));
    const xs = shown.flatMap((panel) => panel.lines.flatMap((line) => line.x)).filter((v) => typeof v === "number");
    const ends = shown.flatMap((panel) => panel.lines.map((line) => line.x.at(-1)));
    const far = figure.curve ? Math.max(...ends) > 5 * Math.min(...ends) : Math.max(...xs) > 10 * Math.min(...xs);
    const positive = xs.length > 0 && (figure.curve || Math.min(...xs) > 0);
    const ys = (some) => some.flatMap((panel) => panel.lines.flatMap((line) => [...line.y, ...line.low, ...line.high]));
    const above = ![...ys(shown), ...(figure.ylim ?? [])].some((v) => v < 0);
    const log = { x: positive && (chosen.logx ?? far), y: above && chosen.logy };
    logx.checked = log.x; logx.disabled = !positive; logy.checked = log.y; logy.disabled = !above; whole.checked = chosen.whole;
    const range = ({ axis }) => figure.ylim && !chosen.whole ? figure.ylim : extent(ys(shown.filter((panel) => panel.axis === axis)), log.y);
    panels.replaceChildren(...shown.map((panel) => drawPanel(panel, figure.curve ? [panel] : shown, range(panel), log, figure.axes[chosen.x], metric.label, figure.curve)));
  }
  const controls = element("div", { class: "controls" });
  if (axes.length > 1) controls.append(element("label", {}, "x axis ", select));
  controls.append(element("label", {}, logx, " x logarithmic"), element("label", {}, logy, " y logarithmic"));
  if (figure.ylim) controls.append(element("label", {}, whole, " all of y"));
  image.before(panels, legend, controls);
  image.hidden = true;
  draw();
}

function extent(values, log) {
  const kept = values.filter((v) => typeof v === "number" && (!log || v > 0));
  if (!kept.length) return [log ? 0.1 : 0, 1];
  const low = Math.min(...kept), high = Math.max(...kept);
  return log ? [low / 1.1, high * 1.1] : [low - 0.03 * (high - low), high + 0.03 * (high - low)];
}

// `sharing` are the panels that have this one's x axis.
function drawPanel({ title, lines, notes }, sharing, range, log, xLabel, yLabel, curve) {
  const values = sharing.flatMap((panel) => panel.lines.flatMap((line) => line.x));
  const names = [...new Set(values.filter((v) => typeof v === "string"))];
  const number = (v) => (typeof v === "string" ? names.indexOf(v) : v);
  const xs = values.map(number).filter((v) => !log.x || v > 0);
  let [left, right] = xs.length ? [Math.min(...xs), Math.max(...xs)] : [log.x ? 0.1 : 0, 1];
  const inset = curve ? 0 : 14;
  const x = scale(left, right, LEFT + inset, WIDTH - RIGHT - inset, log.x), y = scale(...range, HEIGHT - BOTTOM, TOP, log.y);
  if (names.length) x.ticks = names.map((_, i) => i);
  else if (!curve && new Set(xs).size < 9) x.ticks = [...new Set(xs)];
  const svg = element("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": `${yLabel} against ${xLabel}${title && ", " + title}` });
  const text = (content, attributes) => svg.append(element("text", attributes, content));
  for (const v of y.ticks) {
    svg.append(element("line", { x1: LEFT, x2: WIDTH - RIGHT, y1: y(v), y2: y(v), stroke: "#ddd" }));
    text(written(v), { x: LEFT - 5, y: y(v) + 4, "text-anchor": "end" });
  }
  for (const v of x.ticks) {
    svg.append(element("line", { y1: TOP, y2: HEIGHT - BOTTOM, x1: x(v), x2: x(v), stroke: "#eee" }));
    text(names[v] ?? written(v), { x: x(v), y: HEIGHT - BOTTOM + 14, "text-anchor": "middle" });
  }
  text(title, { x: (LEFT + WIDTH) / 2, y: 14, "text-anchor": "middle" });
  text(xLabel, { x: (LEFT + WIDTH) / 2, y: HEIGHT - 8, "text-anchor": "middle" });
  text(yLabel, { transform: `translate(11 ${(TOP + HEIGHT - BOTTOM) / 2}) rotate(-90)`, "text-anchor": "middle" });
  const inside = element("svg", { x: LEFT, y: TOP - 6, width: WIDTH - LEFT, height: HEIGHT - BOTTOM - TOP + 12, viewBox: `${LEFT} ${TOP - 6} ${WIDTH - LEFT} ${HEIGHT - BOTTOM - TOP + 12}` });
  svg.append(inside); // an inner svg cuts off what lies outside of it
  for (const line of lines) drawLine(inside, line, (v) => x(number(v)), y, log, curve);
  const panel = element("div", { class: "panel" }, svg, ...notes.map((note) => element("p", {}, note)));
  hover(panel, svg, lines, (v) => x(number(v)), xLabel);
  return panel;
}

function drawLine(svg, { method, x: xs, y: ys, low, high, breaks }, x, y, log, curve) {
  const seen = xs.map((_, i) => i).filter((i) => ys[i] !== null && !(log.x && xs[i] <= 0) && !(log.y && ys[i] <= 0));
  const at = (i, v) => `${x(xs[i]).toFixed(1)} ${Math.min(y(v), 2 * HEIGHT).toFixed(1)}`;
  const floor = (v) => (log.y && v <= 0 ? Number.MIN_VALUE : v);
  const ranged = seen.filter((i) => typeof low[i] === "number");
  if (curve && ranged.length) {
    const band = [...ranged.map((i) => at(i, floor(low[i]))), ...ranged.map((i) => at(i, floor(high[i]))).reverse()];
    svg.append(element("path", { d: `M${band.join("L")}Z`, fill: method.colour, opacity: 0.14 }));
  }
  const look = { stroke: method.colour, "stroke-width": 1.6, fill: "none" };
  const steps = seen.map((i, n) => (n === 0 || breaks.includes(i) ? "M" : "L") + at(i, ys[i]));
  svg.append(element("path", { d: steps.join(""), "stroke-dasharray": dashes(method), ...look }));
  const every = curve ? Math.ceil(seen.length / 6) : 1;
  seen.forEach((i, n) => {
    if (n % every) return;
    const open = !curve && low[i] === null; // only a bound is known
    if (!curve && !open && low.length) svg.append(element("path", { d: `M${at(i, floor(low[i]))}L${at(i, floor(high[i]))}`, ...look, "stroke-width": 1 }));
    svg.append(element("path", { d: marker(method.marker, x(xs[i]), y(ys[i])), ...look, "stroke-width": open ? 1.4 : 0, fill: open ? "#fff" : method.colour }));
  });
}

// The values of all methods at the x that is pointed to, each at its nearest evaluation.
function hover(panel, svg, lines, x, xLabel) {
  const rule = element("line", { y1: TOP, y2: HEIGHT - BOTTOM, stroke: "#666", "stroke-dasharray": "2 2", visibility: "hidden" });
  const tip = element("div", { class: "tip", role: "status", hidden: "" });
  svg.append(rule);
  panel.append(tip);
  const leave = () => { tip.hidden = true; rule.setAttribute("visibility", "hidden"); };
  svg.addEventListener("pointerleave", leave);
  const point = (event) => {
    const box = svg.getBoundingClientRect(), at = ((event.clientX - box.left) / box.width) * WIDTH;
    const found = lines.flatMap((line) => {
      const places = line.x.map(x), nearest = places.reduce((best, p, i) => (Math.abs(p - at) < Math.abs(places[best] - at) ? i : best), 0);
      return Math.abs(places[nearest] - at) < 25 && line.y[nearest] !== null ? [[line, nearest]] : [];
    }).sort(([a, i], [b, j]) => b.y[j] - a.y[i]);
    if (!found.length) return leave();
    const [first, i] = found.reduce((a, b) => (Math.abs(x(a[0].x[a[1]]) - at) <= Math.abs(x(b[0].x[b[1]]) - at) ? a : b));
    rule.setAttribute("x1", x(first.x[i])); rule.setAttribute("x2", x(first.x[i])); rule.setAttribute("visibility", "visible");
    const rows = found.map(([line, j]) => {
      const spread = line.low[j] === null ? " or more, not reached by all" : line.low.length && line.low[j] !== line.high[j] ? ` [${written(line.low[j])}, ${written(line.high[j])}]` : "";
      return element("tr", {}, element("td", {}, line.method.label), element("td", {}, written(line.y[j]) + spread));
    });
    tip.replaceChildren(`${written(first.x[i])} ${xLabel}`, element("table", {}, ...rows));
    tip.hidden = false;
    const before = at > WIDTH / 2;
    tip.style.left = before ? "auto" : `${((x(first.x[i]) + 8) / WIDTH) * box.width}px`;
    tip.style.right = before ? `${panel.clientWidth - ((x(first.x[i]) - 8) / WIDTH) * box.width}px` : "auto";
  };
  for (const name of ["pointermove", "pointerdown"]) svg.addEventListener(name, point);
}

// ---- tables
function value(cell) {
  const number = cell.textContent.replace(/[×,]/g, "").replace("−", "-").match(/^\s*>?\s*([-+]?[\d.]+(e[-+]?\d+)?)/);
  return number ? +number[1] : null;
}
function makeSortable(table, key) {
  const heads = [...table.tHead.rows[0].cells], rows = [...table.tBodies[0].rows];
  function sort(column, down) {
    const cells = new Map(rows.map((row) => [row, row.cells[column]])); // column -1: the first order
    const numeric = column >= 0 && rows.filter((row) => value(cells.get(row)) !== null).length * 2 > rows.length;
    const compare = (a, b) => {
      if (!numeric) return (down ? -1 : 1) * cells.get(a).textContent.localeCompare(cells.get(b).textContent, "en", { numeric: true });
      const [x, y] = [value(cells.get(a)), value(cells.get(b))];
      return x === null || y === null ? (x === null) - (y === null) : (down ? -1 : 1) * (x - y); // words stay last
    };
    table.tBodies[0].append(...(column < 0 ? rows : [...rows].sort(compare)));
    heads.forEach((head, i) => head.setAttribute("aria-sort", i !== column ? "none" : down ? "descending" : "ascending"));
  }
  heads.forEach((head, i) => {
    head.replaceChildren(element("button", { type: "button", class: "sort", title: "Sort by this column", click: () => {
      const next = { none: [i, false], ascending: [i, true], descending: [-1, false] }[head.getAttribute("aria-sort") ?? "none"];
      sort(...next);
      remember(`${key}.sort`, next[0] < 0 ? "" : next[0] + (next[1] ? "-" : ""), "");
    } }, head.textContent.trim()));
  });
  const chosen = (state.get(`${key}.sort`) ?? "").match(/^(\d+)(-?)$/);
  if (chosen && +chosen[1] < heads.length) sort(+chosen[1], chosen[2] === "-");
}
async function copy(button, text) {
  const label = button.textContent;
  try {
    await navigator.clipboard.writeText(text);
  } catch { // not allowed, or the page came by plain http
    const area = element("textarea", {}, text);
    document.body.append(area);
    area.select();
    document.execCommand("copy");
    area.remove();
  }
  button.textContent = "Copied";
  setTimeout(() => (button.textContent = label), 1500);
}

for (const [name, figure] of Object.entries(data.figures)) if (figure.panels.some((panel) => panel.lines.length)) makeFigure(name, figure);
for (const box of document.querySelectorAll(".table[data-name]")) {
  makeSortable(box.querySelector("table"), box.dataset.name);
  const files = data.tables[box.dataset.name];
  if (!files) continue;
  const button = (label, text) => element("button", { type: "button", click: (event) => copy(event.currentTarget, text) }, label);
  box.after(element("div", { class: "controls" }, button("Copy as LaTeX", files.tex), button("Copy as CSV", files.csv)));
}
if (query) document.getElementById(decodeURIComponent(anchor))?.scrollIntoView();
