// Translates a chart, as chart.py describes it, into the traces and the layout of Plotly.
"use strict";

const SYMBOLS = {
  o: "circle", s: "square", "^": "triangle-up", v: "triangle-down", "<": "triangle-left", ">": "triangle-right", D: "diamond",
  d: "diamond-tall", P: "cross", X: "x", "*": "star", p: "pentagon", h: "hexagon", H: "hexagon2", 8: "octagon",
};
const ROOM = { left: 64, right: 14, top: 38, bottom: 52 }; // around a panel, in pixels
const MIN_PANEL = 240, USUAL_PANEL = 310, MAX_PANEL = 640, LETTER = 6.6; // widths in pixels
const LINE_WIDTH = 1.8, FONT = "system-ui, sans-serif";
const NOTE = { xref: "paper", yref: "paper", xanchor: "left", yanchor: "top", xshift: 4, align: "left", showarrow: false, font: { size: 11, color: "#555" } };

// Plotly reads tags and entities in all texts.
const plain = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
// A text for Plotly, in lines of a width in pixels.
function wrapped(text, width) {
  const most = Math.max(8, Math.floor(width / LETTER));
  const lines = text.match(new RegExp(`\\S.{0,${most - 1}}(?=\\s|$)|\\S{${most}}`, "gu")) ?? [];
  return lines.map(plain).join("<br>");
}
const heightOf = (note) => (note ? 15 * note.split("<br>").length : 0); // in pixels
function written(value) {
  const isUsual = value === 0 || (Math.abs(value) >= 1e-3 && Math.abs(value) < 1e15);
  return isUsual ? value.toLocaleString("en", { maximumFractionDigits: 10 }) : value.toExponential();
}
const dashesOf = (method) => method.dashes.map((length) => LINE_WIDTH * length);

// The grid of panels within a width. It keeps the suite's columns, unless they would be too narrow.
function gridOf({ panels, columns: wanted, layouts }, room) {
  const sides = ROOM.left + ROOM.right, least = layouts && layouts.widths[0] + sides;
  const most = Math.max(1, Math.floor(room / (least || USUAL_PANEL))), count = Math.max(1, panels.length);
  const columns = wanted && room / wanted >= (least || MIN_PANEL) ? wanted : Math.ceil(count / Math.ceil(count / most));
  // Labels of points have their places for some widths only.
  const cell = layouts ? sides + (layouts.widths.findLast((width) => width + sides <= room / columns) ?? layouts.widths[0]) : Math.min(room / columns, MAX_PANEL);
  const inner = { width: cell - sides, height: layouts?.height ?? Math.round(90 + 0.55 * cell) - ROOM.top - ROOM.bottom };
  // Notes stand below their panel, and its row grows to hold them.
  const inLines = (texts = []) => texts.map((text) => wrapped(text, cell - 8)).join("<br>");
  const notes = panels.map((panel) => [inLines(panel.notes), inLines(panel.remarks)]), tops = [0];
  for (let first = 0; first < count; first += columns) {
    const below = Math.max(0, ...notes.slice(first, first + columns).map(([warnings, remarks]) => heightOf(warnings) + heightOf(remarks)));
    tops.push(tops.at(-1) + ROOM.top + inner.height + ROOM.bottom + (below && below + 6));
  }
  return { columns, cell, inner, notes, tops, width: cell * columns, height: tops.at(-1) };
}

// An axis that has some values, and a length in pixels.
function axisLayout(axis, values, length, isUpright) {
  const hasPrefixes = ["si", "bytes"].includes(axis.numbers);
  const layout = {
    title: { text: wrapped(axis.label, length + 50), standoff: 6, font: { size: 12 } }, type: axis.log ? "log" : "linear",
    gridcolor: "#e4e4e4", zeroline: false, showline: true, mirror: true, linecolor: "#bbb", automargin: false,
    exponentformat: hasPrefixes ? "SI" : "power", ticksuffix: axis.numbers === "bytes" ? "B" : "", nticks: Math.round(length / (isUpright ? 25 : 45)),
  };
  if (axis.log) {
    // By default, Plotly writes only the first digit of the ticks between powers of ten.
    const shown = axis.limits ?? values.filter((value) => value > 0);
    const [low, high] = [shown.reduce((a, b) => Math.min(a, b), Infinity), shown.reduce((a, b) => Math.max(a, b), 0)];
    layout.minorloglabels = "complete";
    if (hasPrefixes) layout.tickformat = "~s"; else if (low >= 1e-4 && high < 1e6) layout.tickformat = ",~g";
    // With 3 ticks it marks 1, 2 and 5, and with up to 1.4 a decade only powers of ten. More would overlap.
    layout.nticks = high < 300 * low ? 3 : Math.min(layout.nticks, Math.floor(1.4 * Math.log10(high / low)));
  }
  if (axis.limits) layout.range = axis.log ? axis.limits.map(Math.log10) : [...axis.limits];
  if (axis.ticks) Object.assign(layout, { tickmode: "array", tickvals: axis.ticks.map(([at]) => at), ticktext: axis.ticks.map(([, text]) => plain(text)) });
  return layout;
}

// What pointing at a point shows. Each value has its own x, since methods differ in their costs.
function tooltip(line, i, method, panel, together) {
  const [low, high] = [line.low[i], line.high[i]];
  const spread = low === null ? " or more, not reached by all" : low === high ? "" : ` [${written(low)}, ${written(high)}]`;
  const name = [method.label, line.texts?.[i] ?? line.names?.[i]].filter(Boolean).join(", "), value = written(line.y[i]) + spread;
  if (together) return `${plain(name)}: ${value}`;
  const tick = panel.x.ticks?.find(([at]) => at === line.x[i]);
  const place = panel.x.ticks?.length === 0 ? panel.x.label : `${panel.x.label}: ${tick?.[1] ?? written(line.x[i])}`;
  return [name, value, place].map((text) => wrapped(text, 170)).join("<br>");
}

// Whether a point has a value of 0 or less on a logarithmic axis.
const isOffScale = (line, i, panel) => ["x", "y"].some((side) => panel[side].log && line[side][i] !== null && line[side][i] <= 0);

function tracesOf(line, method, panel, { isCurve, together }) {
  const shown = line.x.map((_, i) => i).filter((i) => line.x[i] !== null && line.y[i] !== null && !isOffScale(line, i, panel));
  const points = shown.flatMap((i, n) => (line.breaks?.includes(i) || (n && isOffScale(line, i - 1, panel)) ? [null, i] : [i])); // a null interrupts the line
  const each = (value) => points.map((i) => (i === null ? null : value(i)));
  const symbol = SYMBOLS[method.marker] ?? "circle", every = isCurve ? Math.ceil(shown.length / 6) : 1;
  const trace = {
    type: "scatter", mode: "lines+markers", name: plain(method.label), legendgroup: method.label,
    x: each((i) => line.x[i]), y: each((i) => line.y[i]),
    line: { color: method.colour, width: LINE_WIDTH * (method.is_users ? 1.5 : 1), dash: dashesOf(method).map((length) => `${length}px`).join() || "solid" },
    marker: {
      color: method.colour, opacity: 1, line: { width: 0 }, symbol: each((i) => (line.low[i] === null ? `${symbol}-open` : symbol)),
      size: points.map((_, n) => (method.marker && n % every === 0 ? 7 : 0)),
    },
    hoverinfo: together ? "x+text" : "text", hovertext: each((i) => tooltip(line, i, method, panel, together)),
  };
  if (line.texts?.length) Object.assign(trace, { mode: "markers", marker: { ...trace.marker, size: 9 } });
  if (shown.every((i) => line.low[i] === line.high[i])) return [trace];
  if (!isCurve) {
    const distance = (ends) => each((i) => Math.abs((ends[i] ?? line.y[i]) - line.y[i]));
    return [{ ...trace, error_y: { array: distance(line.high), arrayminus: distance(line.low), color: method.colour, thickness: 1, width: 3 } }];
  }
  const around = (there, back) => [...shown.map((i) => there[i]), ...shown.map((i) => back[i]).reverse()];
  const band = { type: "scatter", mode: "none", x: around(line.x, line.x), y: around(line.low, line.high), fill: "toself", fillcolor: `${method.colour}26`, hoverinfo: "skip" };
  return [band, trace];
}

// The arguments of Plotly for a chart, within a width in pixels.
function plotOf(chart, room) {
  const { columns, cell, inner, notes, tops, width, height } = gridOf(chart, room);
  const isTouch = matchMedia("(pointer: coarse)").matches;
  // One box lists all methods only if their points stand at the same x, and if it has room.
  const hasCommonX = ({ lines }) => lines.every((line) => String(line.x) === String(lines[0].x)) && lines.length <= 8;
  const together = width >= 600 && !chart.layouts && chart.panels.every(hasCommonX);
  const data = [];
  const layout = {
    width, height, margin: { l: 0, r: 0, t: 0, b: 0, autoexpand: false }, font: { family: FONT, size: 12, color: "#333" },
    showlegend: false, annotations: [], shapes: [], hovermode: together ? "x unified" : "closest", hoverdistance: isTouch ? -1 : 30, // a tap finds the nearest point
    hoverlabel: { bgcolor: "#fff", font: { color: "#222", size: 12 }, align: "left" },
    dragmode: isTouch ? false : "zoom", // a finger scrolls the page
  };
  const inLegend = new Set();
  chart.panels.forEach((panel, n) => {
    const id = (side, index = n) => side + (index ? index + 1 : "");
    const left = (n % columns) * cell + ROOM.left, top = tops[Math.floor(n / columns)] + ROOM.top;
    const domains = { x: [left / width, (left + inner.width) / width], y: [1 - (top + inner.height) / height, 1 - top / height] };
    for (const [side, other, length] of [["x", "y", inner.width], ["y", "x", inner.height]]) {
      const sharing = chart.panels.filter((each) => each[side].group === panel[side].group);
      const values = sharing.flatMap(({ lines }) => lines.flatMap((line) => line[side]));
      const axis = { ...axisLayout(panel[side], values, length, side === "y"), domain: domains[side], anchor: id(other) };
      if (panel[side].group !== n) axis.matches = id(side, panel[side].group);
      layout[id(`${side}axis`)] = axis;
    }
    Object.assign(layout[id("xaxis")], { spikethickness: 1, spikecolor: "#888", hoverformat: ",~r" });
    const onAxes = { xaxis: id("x"), yaxis: id("y") };
    data.push({ type: "scatter", x: [], y: [], showlegend: false, ...onAxes }); // or Plotly leaves out an empty panel
    if (chart.layouts) {
      data.push({ ...stepsOf(panel), showlegend: n === 0, ...onAxes });
      layout.annotations.push(...labelsOfPoints(panel, chart, inner.width).map((label) => ({ ...label, xref: id("x"), yref: id("y") })));
    }
    for (const line of panel.lines) {
      for (const trace of tracesOf(line, chart.methods[line.method], panel, { isCurve: chart.kind === "curves", together })) {
        data.push({ ...trace, ...onAxes, legendrank: line.method, showlegend: Boolean(trace.name) && !inLegend.has(line.method) });
      }
      inLegend.add(line.method);
    }
    const inPanel = { xref: `${id("x")} domain`, yref: `${id("y")} domain`, showarrow: false, yanchor: "bottom" };
    if (panel.title) layout.annotations.push({ ...inPanel, x: 0.5, y: 1, xanchor: "center", text: wrapped(panel.title, inner.width + 2 * ROOM.right) });
    const [warnings, remarks] = notes[n], below = { ...NOTE, x: (left - ROOM.left) / width, y: 1 - (top + inner.height + ROOM.bottom) / height };
    if (warnings) layout.annotations.push({ ...below, text: warnings, font: { ...NOTE.font, color: "#a00000" } });
    if (remarks) layout.annotations.push({ ...below, text: remarks, yshift: -heightOf(warnings) });
    for (const y of panel.targets) {
      layout.shapes.push({ type: "line", xref: inPanel.xref, yref: id("y"), x0: 0, x1: 1, y0: y, y1: y, line: { color: "#666", width: 1, dash: "dot" } });
    }
  });
  // Without the bar of buttons, none of which may upload a chart. Plotly's own double click would rescale one that is not zoomed.
  return { data, layout, config: { displayModeBar: false, showSendToCloud: false, showTips: false, doubleClick: false, showAxisDragHandles: false } };
}
