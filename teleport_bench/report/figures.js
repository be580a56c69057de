// The figures of a suite and its explorer: controls and a legend, above a chart that follows them.
"use strict";

// Controls, legend and plot of one figure. The address has its choices as NAME.KEY.
class View {
  // `describe` returns the chart for the present choices, with all of its methods.
  // `texts` are those of page_data.py that all figures share.
  constructor(figure, texts, describe) {
    Object.assign(this, { figure, name: figure.id, texts, describe, updates: [] });
    this.controls = element("div", { class: "controls" });
    this.legend = element("div", { class: "legend", role: "group", "aria-label": "Methods shown" });
    this.plot = element("div", { class: "plot", role: "img" });
    figure.querySelector(".picture")?.remove();
    figure.prepend(this.controls, this.legend, this.plot);
    figure.hidden = false;
    for (const link of figure.querySelectorAll("[data-form]:not([data-form=pgf])")) link.addEventListener("click", (event) => this.save(event));
  }

  chosen(key) {
    return state.get(`${this.name}.${key}`);
  }

  choose(choices, isCorrection = false) {
    remember(this.figure.id, Object.fromEntries(Object.entries(choices).map(([key, value]) => [`${this.name}.${key}`, value])), isCorrection);
    this.show();
  }

  // Add a menu of [value, text], and return a function that tells its value. It resets other keys.
  addMenu(key, label, options, initial, resets = []) {
    const value = () => (options.some(([each]) => each === this.chosen(key)) ? this.chosen(key) : initial);
    const change = () => this.choose({ ...Object.fromEntries(resets.map((other) => [other, null])), [key]: menu.value === initial ? null : menu.value });
    const menu = element("select", { name: key, change }, ...options.map(([each, text]) => element("option", { value: each }, text)));
    if (options.length > 1) this.controls.append(element("label", {}, `${label} `, menu));
    this.updates.push(() => (menu.value = value()));
    return value;
  }

  // Add a checkbox. `read` gives its state in a chart, or null if it cannot be switched.
  addSwitch(key, label, read) {
    const change = () => this.choose({ [key]: this.chosen(key) === null ? box.checked : null });
    const box = element("input", { type: "checkbox", name: key, change });
    this.controls.append(element("label", {}, box, ` ${label}`));
    this.updates.push((chart) => Object.assign(box, { checked: Boolean(read(chart)), disabled: read(chart) === null }));
  }

  addScales() {
    for (const side of ["x", "y"]) {
      this.addSwitch(`log${side}`, `${side} logarithmic`, (chart) => (canBeLog(chart, side) || chart.panels[0]?.[side].log ? chart.panels[0][side].log : null));
    }
  }

  hidden() {
    return (this.chosen("off") ?? "").split(",").filter(Boolean).map(Number);
  }

  // The chart with the reader's scales and methods. If any differ, its ranges fit what is shown.
  withChoices(chart) {
    const off = this.hidden(), log = {};
    for (const side of ["x", "y"]) log[side] = this.chosen(`log${side}`) === null ? null : this.chosen(`log${side}`) === "true" && canBeLog(chart, side);
    const axisOf = (panel, side) => {
      const axis = { ...panel[side], log: log[side] ?? panel[side].log }, isRescaled = axis.log !== panel[side].log;
      const isKept = axis.is_cropped ? this.chosen("whole") !== "true" && !(axis.log && axis.limits[0] <= 0) : axis.ticks ? !isRescaled : !this.isChanged();
      return { ...axis, limits: isKept ? axis.limits : null };
    };
    const panels = chart.panels.map((panel) => ({ ...panel, x: axisOf(panel, "x"), y: axisOf(panel, "y"), lines: panel.lines.filter((line) => !off.includes(line.method)) }));
    for (const panel of panels) {
      // As `note_on_zeros` in chart.py, for the scales that are chosen.
      const losing = panel.lines.filter((line) => line.y.some((_, i) => (i || chart.kind !== "curves") && isOffScale(line, i, panel)));
      if (losing.length) panel.notes = [...panel.notes, this.texts.no_zeros + losing.map((line) => chart.methods[line.method].label).join("; ")];
    }
    return { ...chart, panels };
  }

  isChanged() {
    return ["x", "logx", "logy", "off", "whole"].some((key) => this.chosen(key) !== null);
  }

  // Bring controls and legend up to date, and make room for the plot.
  prepare() {
    const whole = this.describe();
    this.chart = this.withChoices(whole);
    if (whole.layouts) this.chart = withLayout(this.chart, whole.x, this.chosen("whole") === "true" && this.isCropped);
    for (const update of this.updates) update(this.chart);
    this.showLegend(whole);
    this.plot.style.height = `${gridOf(this.chart, this.figure.clientWidth).height}px`;
    this.plot.setAttribute("aria-label", `${this.chart.panels[0].y.label} against ${this.chart.panels[0].x.label}`);
  }

  async show() {
    const shown = JSON.stringify([this.figure.clientWidth, [...state].filter(([key]) => key.startsWith(`${this.name}.`))]);
    if (shown === this.shown) return;
    this.shown = shown;
    this.prepare();
    const isNew = !this.plot.layout;
    await this.draw();
    if (!isNew) return;
    this.plot.on("plotly_relayout", (changes) => (this.isZoomed ||= Object.keys(changes).some((key) => key.includes(".range"))));
    this.plot.on("plotly_doubleclick", () => setTimeout(() => this.isZoomed && this.draw()));
  }

  draw() {
    this.isZoomed = false;
    return Plotly.react(this.plot, plotOf(this.chart, this.figure.clientWidth));
  }

  showLegend({ methods, panels, layouts, legend_title: title }) {
    const present = new Set(panels.flatMap((panel) => panel.lines.map((line) => line.method)));
    // The three events of a double click make one step of the history.
    const hide = (indices, event) => this.choose({ off: indices.sort((a, b) => a - b).join() || null }, event.detail > 1);
    const others = (index) => methods.map((_, i) => i).filter((i) => i !== index);
    // The buttons are only made once, so that they keep the keyboard's focus.
    this.buttons ??= methods.map((method, index) => {
      const key = element("svg", { width: 34, height: 12, "aria-hidden": "true" },
        element("path", { d: layouts ? "" : "M0 6H34", stroke: method.colour, "stroke-width": LINE_WIDTH, "stroke-dasharray": dashesOf(method).join(" ") }),
        element("path", { d: method.outline, transform: "translate(17 6) scale(8)", fill: method.colour }));
      const toggled = () => (this.hidden().includes(index) ? this.hidden().filter((i) => i !== index) : [...this.hidden(), index]);
      return element("button", {
        type: "button", title: "Click: hide or show. With Shift, or double click: show only this one.",
        click: (event) => hide(event.shiftKey ? others(index) : toggled(), event), dblclick: (event) => hide(others(index), event),
      }, key, method.label);
    });
    if (!this.legend.children.length) this.legend.append(...this.buttons, element("span", { class: "note" }, layouts ? `${title}; grey steps: ${FRONTIER}` : title));
    this.buttons.forEach((button, index) => {
      button.hidden = !present.has(index);
      button.setAttribute("aria-pressed", !this.hidden().includes(index));
    });
  }

  // Save what is shown. While that is the suite's figure, the link gives its file for papers.
  async save(event) {
    if (event.currentTarget.href && !this.isChanged() && !this.isZoomed) return;
    event.preventDefault();
    const { form } = event.currentTarget.dataset, file = `${this.name}.${form}`;
    const smallPrint = [this.chart.legend_title.replace(/^./, (first) => first.toUpperCase()).replace(/(?<=.)$/, "."), this.texts.note].join(" ").trim();
    if (form === "csv") return save(file, csvOf(this.chart, (n, x, y) => this.isInView(n, { x, y }), smallPrint));
    const image = await imageOf(this.plot, form === "png" ? "png" : "svg", smallPrint);
    return form === "pdf" ? printImage(image) : save(file, image.content);
  }

  // Whether a point of a panel lies within the box to which the reader has zoomed, if there is one.
  isInView(n, point) {
    return !this.isZoomed || ["x", "y"].every((side) => {
      const { range: [low, high], type } = this.plot.layout[`${side}axis${n ? n + 1 : ""}`], place = type === "log" ? Math.log10(point[side]) : point[side];
      return low <= place && place <= high;
    });
  }
}

// Whether an axis can be logarithmic: it has numbers above 0, and none below.
function canBeLog({ kind, panels }, side) {
  const values = panels.flatMap((panel) => panel.lines.flatMap((line) => line[side]));
  const mayLoseZero = kind === "curves" || side === "y";
  return values.some((value) => value > 0) && !values.some((value) => value < 0 || (value === 0 && !mayLoseZero));
}

const labelsOf = (axes) => Object.entries(axes).map(([name, axis]) => [name, axis.label]);

// Put the lines of a panel on another x axis. Those whose costs are unknown there get a note.
function onAxis(panel, name, axis, methods) {
  const lacking = panel.lines.filter((line) => !line.other_x[name]?.some((x) => x !== null));
  return {
    ...panel, x: axis,
    lines: panel.lines.filter((line) => !lacking.includes(line)).map((line) => ({ ...line, x: line.other_x[name] })),
    notes: [...panel.notes, ...lacking.map((line) => `${methods[line.method].label}: not known on this axis`)],
  };
}

function makeFigure(name, chart, texts) {
  const view = new View(document.getElementById(name), texts, () => {
    if (x() === chart.x) return chart;
    return { ...chart, x: x(), panels: chart.panels.map((panel, group) => onAxis(panel, x(), { ...chart.axes[x()], group }, chart.methods)) };
  });
  const x = view.addMenu("x", "x axis", labelsOf(chart.axes), chart.x, ["logx"]);
  view.addScales();
  view.isCropped = chart.panels.some((panel) => panel.x.is_cropped || panel.y.is_cropped);
  if (view.isCropped) view.addSwitch("whole", "all values", () => view.chosen("whole") === "true");
  return view;
}

const EACH = "*"; // the choice of a panel for each value of a setting
const MAX_PANELS = 36, MAX_NAMED = 3; // the latter are methods without the chosen metric

// Name the lines that lie exactly upon each other.
function remarksOnHiddenLines(lines, methods) {
  const names = new Map();
  for (const { x, y, method } of lines) names.set(String([x, y]), [...(names.get(String([x, y])) ?? []), methods[method].label]);
  return [...names.values()].filter((group) => group.length > 1).map((group) => `The same curve: ${group.join("; ")}`);
}

function makeExplorer(explorer, texts) {
  const { curves, settings, metrics, axes, methods, initial } = explorer;
  const curvesAt = (values) => curves.filter(({ at }) => at.every((value, i) => value === null || value === values[i]));
  function panelAt(values, n) {
    const found = curvesAt(values), y = metric();
    const lines = found.filter((curve) => curve.lines[y]).map(({ method, places, lines }) => ({ ...lines[y], method, other_x: places[lines[y].places] }));
    const names = found.filter((curve) => !curve.lines[y] && !curve.notes.length).map((curve) => methods[curve.method].label);
    const lacking = (names.length > MAX_NAMED ? [`${names.length} methods`] : names).map((name) => `${name}: no values of this metric`);
    const notes = found.length ? [...found.flatMap((curve) => curve.notes), ...lacking] : ["The suite has no runs with these settings."];
    const title = values.map((value, i) => settings[i].phrases[value]).join(", ");
    const panel = onAxis({ title, y: { ...metrics[y], group: n }, lines, notes, targets: [] }, x(), { ...axes[x()], group: n }, methods);
    // A baseline that stands beside all values of a setting may have another than the title.
    const others = found.flatMap(({ method, phrases }) => {
      const { label } = methods[method], says = (phrase) => `${label},`.replaceAll(" ", "").includes(`${phrase},`.replaceAll(" ", ""));
      const differing = phrases.filter((phrase, i) => phrase && phrase !== settings[i].phrases[values[i]] && !says(phrase));
      return differing.length ? [`${label} has ${differing.join(", ")}`] : [];
    });
    return { ...panel, remarks: [...others, ...remarksOnHiddenLines(panel.lines, methods)] };
  }
  document.getElementById("waiting.").remove();
  const view = new View(document.getElementById("any.curve"), texts, () => {
    let places = [[]];
    settings.forEach(({ titles }, i) => {
      const values = choices[i]() === EACH ? [...titles.keys()] : [titles.indexOf(choices[i]())];
      places = places.flatMap((place) => values.map((value) => [...place, value]));
    });
    const filled = places.filter((place) => curvesAt(place).length);
    const panels = (filled.length ? filled : places.slice(0, 1)).slice(0, MAX_PANELS).map(panelAt);
    if (filled.length > MAX_PANELS) panels.at(-1).notes.push(`${filled.length - MAX_PANELS} more panels are not shown.`);
    const chart = { ...explorer, kind: "curves", panels, columns: 0 };
    if (!canBeLog(chart, "y")) for (const panel of panels) panel.y.log = false;
    return chart;
  });
  const metric = view.addMenu("y", "metric", labelsOf(metrics), Object.keys(metrics)[0], ["logy"]);
  const x = view.addMenu("x", "x axis", labelsOf(axes), Object.keys(axes)[0], ["logx"]);
  const choices = settings.map(({ key, label, titles }, i) =>
    view.addMenu(key, label, [...titles.map((title) => [title, title]), ...(titles.length > 1 ? [[EACH, "each, side by side"]] : [])], titles[initial[i]]));
  view.addScales();
  return view;
}

// Resolves when all charts are drawn, for whoever drives the browser.
window.ready = (async () => {
  if (!document.getElementById("plotly.")) return goToAnchor();
  const [{ charts, explorer, ...texts }, plotly] = await Promise.all([unpack("data").then(JSON.parse), unpack("plotly")]);
  document.head.append(element("script", {}, plotly));
  const drawable = Object.entries(charts).filter(([, chart]) => chart.panels.some((panel) => panel.lines.length));
  const all = [...drawable.map(([name, chart]) => makeFigure(name, chart, texts)), ...(explorer ? [makeExplorer(explorer, texts)] : [])];
  for (const view of all) {
    view.prepare();
    views.push(() => view.show());
  }
  goToAnchor();
  // The nearest first, and with pauses in which the page can answer the reader.
  const distance = (view) => Math.abs(view.figure.getBoundingClientRect().top);
  for (const view of all.sort((a, b) => distance(a) - distance(b))) {
    await view.show();
    await new Promise((resume) => setTimeout(resume));
  }
  addEventListener("resize", () => all.forEach((view) => view.show()));
})();
