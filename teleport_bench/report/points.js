// The frontier and the labels of a panel of final values. They follow the methods and the axis that a reader chooses.
"use strict";

// As in point_labels.py, but in pixels.
const DISTANCES = [7, 16, 26, 38, 54, 74, 100], ANGLES = [0, 180, 45, -45, 135, -135, 90, -90, 22, -22, 158, -158, 68, -68, 112, -112];
const LABEL_FONT = 11, MARKER_ROOM = 5, N_DOTS = 10, FRONTIER = "best for the cost";

const pointsOf = (panel) =>
  panel.lines.flatMap((line) => line.x.map((x, i) => ({ x, y: line.y[i], low: line.low[i], high: line.high[i], text: line.texts?.[i], method: line.method })))
    .filter(({ x, y }) => x !== null && y !== null && (x > 0 || !panel.x.log) && (y > 0 || !panel.y.log));

// The corners of the steps through the points that no other beats at the same or a lower cost, as `frontier_of` in chart.py.
function frontierOf(panel, sign) {
  const points = pointsOf(panel).sort((a, b) => a.x - b.x || sign * (b.y - a.y)), corners = [];
  for (const { x, y } of points) {
    if (!corners.length) corners.push([x, y]);
    else if (sign * y > sign * corners.at(-1)[1]) corners.push([x, corners.at(-1)[1]], [x, y]);
  }
  return points.length ? [...corners, [points.at(-1).x, corners.at(-1)[1]]] : [];
}

// The range that Plotly gets for an axis whose values a reader has changed. Labels need to know it beforehand.
function rangeOf(panels, side, log) {
  const values = panels.flatMap(pointsOf).flatMap((point) => (side === "x" ? [point.x] : [point.y, point.low, point.high]));
  const places = values.filter((value) => value !== null && (value > 0 || !log)).map((value) => (log ? Math.log10(value) : value));
  const [low, high] = places.length ? [Math.min(...places), Math.max(...places)] : [0, 1];
  const room = 0.1 * (high - low) || (log ? 0.5 : 0.05 * Math.abs(low) || 1);
  return [low - room, high + room];
}

// Plotly's annotations for the texts of points, each at the nearest free place. One for which there is no room is left out.
function labelsOfPoints(panel, methods, frontier, ranges, inner) {
  const onAxis = (side, value) => (panel[side].log ? Math.log10(Math.max(value, Number.MIN_VALUE)) : value);
  const pixel = (side, value) => ((onAxis(side, value) - ranges[side][0]) / (ranges[side][1] - ranges[side][0])) * inner[side === "x" ? "width" : "height"];
  const boxOf = ([x0, y0], [x1, y1], across = 0, up = across) => [Math.min(x0, x1) - across, Math.min(y0, y1) - up, Math.max(x0, x1) + across, Math.max(y0, y1) + up];
  const overlap = (a, b) => a[0] <= b[2] && b[0] <= a[2] && a[1] <= b[3] && b[1] <= a[3];
  const isInside = (box) => box[0] >= 0 && box[1] >= 0 && box[2] <= inner.width && box[3] <= inner.height;
  const place = ([x, y]) => [pixel("x", x), pixel("y", y)];
  const points = pointsOf(panel).map((point) => ({ ...point, at: place([point.x, point.y]) })).filter(({ at }) => isInside(boxOf(at, at)));
  const markers = points.map(({ at }) => boxOf(at, at, MARKER_ROOM));
  const strokes = [ // which a label only covers if it must
    ...frontier.slice(1).map((corner, i) => boxOf(place(frontier[i]), place(corner))),
    ...points.map(({ x, y, low, high }) => boxOf(place([x, low ?? y]), place([x, high ?? y]), 3, 0)),
  ];
  const crowding = ({ at }) => markers.filter((box) => overlap(box, boxOf(at, at, 22))).length;
  const labelled = [], ruler = document.createElement("canvas").getContext("2d");
  const crosses = ({ box, leader }) => strokes.some((stroke) => overlap(box, stroke)) || leader.some((dot) => [...labelled, ...markers].some((other) => overlap(dot, other) && !overlap(leader[0], other)));
  ruler.font = `${LABEL_FONT}px ${FONT}`;
  return points.filter(({ text }) => text).sort((a, b) => crowding(b) - crowding(a)).flatMap(({ x, y, at, text, method }) => {
    const half = [ruler.measureText(text).width / 2 + 1, LABEL_FONT * 0.7], color = methods[method].colour;
    const free = DISTANCES.flatMap((distance) => ANGLES.map((angle) => {
      const direction = [Math.cos, Math.sin].map((part) => part((angle * Math.PI) / 180)), longer = Math.max(...direction.map(Math.abs));
      const shift = direction.map((part, i) => distance * part + (part / longer) * half[i]), centre = shift.map((each, i) => at[i] + each);
      const dots = Array.from({ length: distance > DISTANCES[0] ? N_DOTS : 0 }, (_, n) => direction.map((part, i) => at[i] + (n / N_DOTS) * distance * part));
      return { shift, box: boxOf(centre, centre, ...half), leader: dots.map((dot) => boxOf(dot, dot)) };
    })).filter(({ box }) => isInside(box) && ![...markers, ...labelled].some((other) => overlap(box, other)));
    if (!free.length) return [];
    const { shift, box, leader } = free.find((each) => !crosses(each)) ?? free[0];
    labelled.push(box);
    strokes.push(...leader);
    const position = leader.length ? { ax: shift[0], ay: -shift[1], arrowhead: 0, arrowwidth: 0.6, arrowcolor: color, standoff: 4 } : { showarrow: false, xshift: shift[0], yshift: shift[1] };
    return [{ x: onAxis("x", x), y: onAxis("y", y), xanchor: "center", yanchor: "middle", text: plain(text), font: { size: LABEL_FONT, color }, borderpad: 0, borderwidth: 0, ...position }];
  });
}
