// The frontier and the labels of a panel of final values, as point_views.py has laid them out.
"use strict";

const FRONTIER = "best for the cost";

// Give a chart's panels the layout of the view with an x axis and some switches.
function withLayout(chart, x, whole) {
  const { x: across, y: up } = chart.panels[0];
  const view = chart.layouts.views[[x, across.log && "logx", up.log && "logy", whole && "whole"].filter(Boolean).join(" ")];
  const panels = chart.panels.map((panel, n) => ({ ...panel, layout: view[n], x: { ...panel.x, limits: view[n].x }, y: { ...panel.y, limits: view[n].y } }));
  return { ...chart, panels };
}

const lineOf = (panel, method) => panel.lines.find((line) => line.method === method); // none if it is hidden

// The trace of the steps through the points that no shown method beats.
function stepsOf(panel) {
  const unbeaten = panel.layout.contenders.filter(([method, , beatenBy]) => lineOf(panel, method) && !beatenBy.some((other) => lineOf(panel, other)));
  const [x, y] = ["x", "y"].map((side) => unbeaten.map(([method, i]) => lineOf(panel, method)[side][i]));
  if (x.length) {
    x.push(Math.max(...panel.lines.flatMap((line) => line.x)));
    y.push(y.at(-1));
  }
  return { type: "scatter", mode: "lines", name: FRONTIER, hoverinfo: "skip", x, y, line: { color: "#666", width: 1, shape: "hv" } };
}

// Plotly's annotations for the texts of the shown points, in a panel of some width.
function labelsOfPoints(panel, { methods, layouts }, width) {
  return panel.layout.labels[layouts.widths.indexOf(width)].filter(([method]) => lineOf(panel, method)).map(([method, i, right, up, hasLeader]) => {
    const line = lineOf(panel, method), color = methods[method].colour;
    const [x, y] = ["x", "y"].map((side) => (panel[side].log ? Math.log10(line[side][i]) : line[side][i]));
    const position = hasLeader ? { ax: right, ay: -up, arrowhead: 0, arrowwidth: 0.6, arrowcolor: color, standoff: 4 } : { showarrow: false, xshift: right, yshift: up };
    return { x, y, xanchor: "center", yanchor: "middle", text: plain(line.texts[i]), font: { size: layouts.font, color }, borderpad: 0, borderwidth: 0, ...position };
  });
}
