// Saves what a figure shows after a reader's choices: as SVG, PNG, PDF or CSV.
"use strict";

// An "svg" or "png" image of a plot, zoom included, with a legend, and with a text below.
async function imageOf(plot, format, smallPrint) {
  const { width, height } = plot.layout, names = plot.data.filter((trace) => trace.showlegend).map((trace) => trace.name);
  const beside = 60 + LETTER * 1.1 * Math.max(0, ...names.map((name) => name.length)), longer = Math.max(0, 20 * names.length + ROOM.top - height);
  const text = wrapped(smallPrint, width + beside - 16), below = longer + heightOf(text) + 8;
  const layout = {
    ...structuredClone(plot.layout), showlegend: true, margin: { ...plot.layout.margin, r: beside, b: below },
    legend: { x: 1, xanchor: "left", y: 1 - ROOM.top / height, yanchor: "top", tracegroupgap: 0, maxheight: height + longer },
  };
  layout.annotations.push({ ...NOTE, x: 0, y: 0, yshift: -longer, text });
  const size = { width: width + beside, height: height + below };
  const image = await Plotly.toImage({ data: plot.data, layout }, { format, imageDataOnly: true, scale: format === "png" ? 2 : 1, ...size });
  return { content: format === "svg" ? image : bytesOf(image), ...size };
}

// Plotly writes no PDF, but browsers do. So print the image alone, on a sheet of its size.
async function printImage({ content, width, height }) {
  const image = element("img", { class: "printed", alt: "The figure", width, height, src: `data:image/svg+xml,${encodeURIComponent(content)}` });
  const sheet = element("style", {}, `@page { size: ${Math.ceil(width)}px ${Math.ceil(height) + 1}px; margin: 0; }`);
  await image.decode();
  document.body.append(image, sheet);
  addEventListener("afterprint", () => [image, sheet].forEach((each) => each.remove()), { once: true });
  print();
}

// The lines of a chart as CSV. `isShown` gets the index of a panel, and the x and y of a point.
function csvOf({ panels, methods }, isShown, smallPrint) {
  const rows = panels.flatMap((panel, n) => panel.lines.flatMap((line) => line.x.flatMap((x, i) => {
    if (x === null || line.y[i] === null || !isShown(n, x, line.y[i])) return [];
    const place = panel.x.ticks?.length === 0 ? null : panel.x.log ? x : (panel.x.ticks?.find(([at]) => at === x)?.[1] ?? x);
    const remark = line.low[i] === null ? "a lower bound: not reached by all seeds" : smallPrint;
    return [[panel.title, methods[line.method].label, line.texts?.[i] ?? line.names?.[i], place, line.y[i], line.low[i], line.high[i], remark]];
  })));
  const header = ["panel", "method", "point", panels[0].x.label, panels[0].y.label, "low", "high", "note"];
  // As in csv_files.py, an apostrophe keeps a spreadsheet from reading a text as a formula.
  const cell = (value) => (typeof value === "string" ? `"${value.replace(/^(?='*[-+=@\t\r\n＝＠＋])/, "'").replaceAll('"', '""')}"` : (value ?? ""));
  return [header, ...rows].map((row) => `${row.map(cell).join()}\n`).join("");
}
