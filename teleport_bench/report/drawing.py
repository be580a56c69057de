"""Creates matplotlib figures in the reports' style, and renders them to reproducible bytes."""

from __future__ import annotations

import contextlib
import io
import math
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.cbook import is_math_text
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties, findfont, findSystemFonts, fontManager, get_font
from matplotlib.legend import Legend
from matplotlib.text import Text
from matplotlib.ticker import FixedFormatter, FixedLocator, NullLocator, ScalarFormatter

from teleport_bench.core.errors import UserError
from teleport_bench.report.chart import Chart
from teleport_bench.report.latex import latex
from teleport_bench.report.table import Table
from teleport_bench.suite.items import Item
from teleport_bench.suite.styles import StyleSpec


@dataclass(frozen=True)
class Drawing:
    """A rendered figure. A notebook shows it."""

    name: str
    """The name of its files, without their ending."""
    caption: str
    """The text below it on the page."""
    forms: dict[str, bytes]
    """The content of its files by format: "svg", those that the style asks for, and maybe "csv"."""
    item: Item | None = None
    """Its entry in the suite; None for a figure that the report adds by itself."""
    points: Sequence[Mapping[str, Any]] = ()
    """The drawn points, as in the CSV file."""
    chart: Chart | None = None
    """Its description, from which the page draws it too; None if the page only shows the image."""

    def save(self, path: str | Path) -> None:
        """Write the figure to a file.

        Args:
            path: The file. Its ending selects the format.

        Raises:
            UserError: If the ending is not one of `forms`.
        """
        path = Path(path)
        form = path.suffix.removeprefix(".")
        if form not in self.forms:
            raise UserError(
                f"figure {self.name} can be saved as {', '.join(self.forms)}, got {path.name!r}"
            )
        path.write_bytes(self.forms[form])

    def __repr__(self) -> str:
        return f"<Figure {self.name}: {self.caption}>"

    def _repr_svg_(self) -> str:
        """Show the figure in a notebook."""
        return self.forms["svg"].decode()

    def files(self) -> dict[str, bytes]:
        """Return the content of each of its files, by the path within the report."""
        return {f"figures/{self.name}.{form}": content for form, content in self.forms.items()}


class Content(NamedTuple):
    """What a report makes of one item of a suite."""

    table: Table | None = None
    draw: Callable[[], Drawing] | None = None
    """Draws its figure. That takes a second, so it is only called if the figure is wanted."""


PLAIN = StyleSpec()

LOOK: dict[str, Any] = {
    "axes.edgecolor": "#bbbbbb",
    "grid.color": "#dddddd",
    "lines.linewidth": 1.4,
    "lines.markersize": 5.5,
    "lines.markeredgewidth": 0.6,
    "legend.frameon": False,
    "legend.handlelength": 3.4,
    # SVG has text, not outlines. Its size is that of DejaVu Sans, which comes with matplotlib; if a
    # reader lacks this font, the text still fits: Verdana is as wide, and the others are narrower.
    "svg.fonttype": "none",
    "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
    "font.serif": ["STIXGeneral", "Times New Roman", "Times"],
    "pdf.fonttype": 42,
    "pgf.texsystem": "pdflatex",
    "pgf.rcfonts": False,
}
"""Settings of matplotlib for all figures, in addition to seaborn's style "whitegrid"."""


@contextlib.contextmanager
def canvas(name: str, width: float, height: float, look: StyleSpec = PLAIN) -> Iterator[Figure]:
    """Create an empty figure, with the reports' matplotlib settings active inside the block.

    Args:
        name: The name of the figure. It seeds the ids in the SVG file, which makes them repeatable.
        width: The width of the panels in inches; `render` adds room for the legend.
        height: Their height in inches.
        look: The style, from which the font is taken.

    Yields:
        The figure, which must be rendered inside the block.

    Raises:
        UserError: If the font is not installed.
    """
    import seaborn as sns  # it takes seconds, which reading results and tables should not pay

    if look.font not in ("sans-serif", "serif", "monospace") and not _has_font(look.font):
        message = "use serif, sans-serif or monospace, which always exist, or install it"
        raise UserError(f"this machine has no font {look.font!r}: {message}")
    size = look.font_size or (8 if look.inches else 9.5)
    titles = ("font.size", "axes.titlesize", "axes.labelsize", "legend.title_fontsize")
    texts = ("xtick.labelsize", "ytick.labelsize", "legend.fontsize")
    # Other fonts lack characters, such as subscripts, that matplotlib's own one has.
    family = look.font if look.font == "sans-serif" else [look.font, "DejaVu Sans"]
    fonts = {"font.family": family, **dict.fromkeys(titles, size)}
    fonts |= dict.fromkeys(texts, 0.92 * size)
    with mpl.rc_context():
        mpl.rcdefaults()  # a user's own settings would change the bytes
        theme: Any = sns.axes_style("whitegrid") | sns.plotting_context("paper")
        mpl.rcParams.update(theme | LOOK | fonts | {"svg.hashsalt": name})
        if not _is_truetype(look.font):  # type 42 would declare it as such, in an invalid PDF
            mpl.rcParams["pdf.fonttype"] = 3
        figure = Figure(figsize=(width, height), layout="constrained", dpi=150)
        FigureCanvasAgg(figure)
        yield figure


def _is_truetype(family: str) -> bool:
    """Whether a font has the outlines of TrueType, and not those of PostScript as many .otf do."""
    profile = get_font(findfont(FontProperties(family=[family]))).get_sfnt_table("maxp")
    return profile is not None and profile["version"][0] == 1  # it is 0.5 for PostScript


def _has_font(name: str) -> bool:
    """Whether the machine has a font, even one newer than matplotlib's stored list."""
    for _ in range(2):  # look, add the system's fonts, and look again
        with contextlib.suppress(ValueError):
            findfont(name, fallback_to_default=False)
            return True
        for path in {*findSystemFonts()} - {font.fname for font in fontManager.ttflist}:
            with contextlib.suppress(Exception):  # one of many font files may be damaged
                fontManager.addfont(path)
    return False


MAX_ACROSS = 3  # panels in a row; more of them take another row
PANEL = (3.1, 2.5)  # inches of a panel in a figure without a given width
MIN_PANEL = 1.6  # least width of a panel in inches if the width of the figure is given


@contextlib.contextmanager
def panels(
    name: str,
    count: int,
    look: StyleSpec,
    panel: tuple[float, float] = PANEL,
    columns: int = 0,
    most: int = MAX_ACROSS,
    **options: Any,
) -> Iterator[tuple[Figure, list[Axes], int]]:
    """Create a figure with a grid of panels that share their y axis, like `canvas`.

    Args:
        name: The name of the figure.
        count: The number of panels.
        look: The style. If it sets the figure's width, that overrides `most` and the panel's width.
        panel: The width and the largest height of a panel, in inches.
        columns: The number of columns; 0 for one that fills all rows about equally.
        most: The largest number of columns, if `columns` is 0.
        **options: Passed on to `Figure.subplots`.

    Yields:
        The figure, its panels row by row, and the number of columns.
    """
    if look.inches:
        most = max(1, int(look.inches / MIN_PANEL))
    if not columns:
        # Use as few rows as possible, and then spread the panels evenly over them.
        fewest_rows = math.ceil(count / most)
        columns = math.ceil(count / fewest_rows)
    rows = math.ceil(count / columns)
    width = look.inches / columns if look.inches else panel[0]
    height = min(panel[1], 0.25 + 0.72 * width)
    margin = 0.0 if look.inches else 0.5
    with canvas(name, columns * width + margin, rows * height + 0.3, look) as figure:
        options = {"sharey": True} | options
        grid = figure.subplots(rows, columns, squeeze=False, **options).ravel()
        for ax in grid[count:]:
            ax.set_visible(False)
        yield figure, list(grid[:count]), columns


def fixed_ticks(axis: Axis, places: Sequence[float]) -> None:
    """Put ticks only at these places of an axis, as numbers."""
    axis.set_major_locator(FixedLocator(places))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(ScalarFormatter())


WARNING = "warning"  # the label of the text that `add_warning` puts into a panel


def add_warning(ax: Axes, lines: Sequence[str]) -> None:
    """Write some lines in red at the bottom of a panel. `render` wraps them to its width."""
    text = ax.text(0.02, 0.02, "\n".join(lines), transform=ax.transAxes, fontsize=7, va="bottom")
    text.set(color="#a00000", parse_math=False, in_layout=False, label=WARNING)


def _fit_warning(text: Text, panel: Axes) -> None:
    """Wrap a warning to the width of its panel, and leave out the last lines if it is too high."""
    room = panel.get_window_extent()
    lines = text.get_text().splitlines()
    letters = max(map(len, lines))
    for n_kept in range(len(lines), 0, -1):
        shown = lines[:n_kept] + ["and more"] * (n_kept < len(lines))
        while True:
            text.set_text("\n".join(textwrap.fill(line, letters) for line in shown))
            box = text.get_window_extent()
            if box.x1 <= room.x1 or letters <= MIN_LETTERS:
                break
            letters = max(MIN_LETTERS, min(letters - 1, int(letters * room.width / box.width)))
        if box.y1 <= room.y1:
            return


MIN_LETTERS = 8  # in a line of a warning
MIN_PANELS_WIDTH = 2.4  # inches that a legend leaves to the panels
MAX_LEGEND_HEIGHT = 12.0  # inches; a higher legend gets another column

MAX_LEGEND_SHARE = 0.3
"""A legend that takes more than this share of a given width is placed below the panels."""


def render(
    figure: Figure,
    note: str | None = None,
    look: StyleSpec = PLAIN,
    handles: Sequence[Any] = (),
    title: str | None = None,
    finish: Callable[[], None] | None = None,
) -> dict[str, bytes]:
    """Add a legend and a note to a figure, and render it.

    The figure grows to make room for both, except that it keeps a size that the style sets.

    Args:
        figure: A figure from `canvas` or `panels`.
        note: Small print at the bottom.
        look: The style, which selects the formats and the place of the legend.
        handles: The entries of the legend.
        title: The title of the legend.
        finish: Adds what depends on the final size of the panels.

    Returns:
        The content of the figure's files by format, such as "svg" and "png".

    Raises:
        UserError: If the format "pgf" is asked for, and pdflatex is missing or fails; or if the
            style's height is too small.
    """
    panels, height = figure.get_size_inches()
    title = title if look.titles else None
    legend, place = _add_legend(figure, look, handles, title)
    legend_width, legend_height = _size(legend) if legend else (0.0, 0.0)
    right = legend_width if place == "right" else 0.0
    below = legend_height + 0.05 if place == "below" else 0.0
    width = look.inches or max(panels, MIN_PANELS_WIDTH) + right
    lines = textwrap.wrap(note or "", int(19 * width))  # letters of 6 points to an inch
    foot = 0.12 * len(lines) + 0.08 * bool(lines)
    total = max(height, legend_height if right else 0.0) + below + foot
    if look.height:
        _check_height(figure, look.height, below + foot, legend_height + foot if right else 0.0)
        total = look.height
        height = total - below - foot
    figure.set_size_inches(width, total)
    layout: Any = figure.get_layout_engine()
    layout.set(rect=(0, 1 - height / total, 1 - right / width, height / total))
    _fit_labels(figure, width - right, height)
    if legend:
        legend.set_bbox_to_anchor((1, 1) if right else (0.5, foot / total), figure.transFigure)
    if lines:
        at = (0.06 / width, 0.05 / total)
        text = figure.text(*at, "\n".join(lines), fontsize=6, color="#666666", va="bottom")
        text.set(parse_math=False, in_layout=False)
    figure.draw_without_rendering()
    figure.set_layout_engine(None)  # the layout is final: no form repeats it
    for ax in figure.axes:
        for warning in (text for text in ax.texts if text.get_label() == WARNING):
            _fit_warning(warning, ax)
    if finish:
        finish()
    return {form: save(figure, form) for form in FORMS if form in look.written_formats}


FORMS = ("svg", "png", "pdf", "pgf")

MIN_ROW = 0.8  # least height of a row of panels in inches, with its labels


def _check_height(figure: Figure, height: float, below: float, beside: float) -> None:
    """Refuse a height without room for the panels and for what is below or beside them (inches)."""
    grid = figure.axes[0].get_subplotspec()
    rows = grid.get_gridspec().get_geometry()[0] if grid else 1
    least = math.ceil(10 * max(rows * MIN_ROW + below, beside)) / 10
    if height < least:
        raise UserError(
            f"a figure needs {least:g} inches for its panels and legend, got height = {height:g}: "
            'raise it, or set legend = "inside" or "none"'
        )


def _fit_labels(figure: Figure, width: float, height: float) -> None:
    """Remove inner axis labels, and wrap long ones; all panels take `width` x `height` inches."""
    # The approximate width of a letter in inches; a point is 1/72 inch.
    letter = 0.6 * mpl.rcParams["font.size"] / 72
    panels = [ax for ax in figure.axes if ax.get_visible()]
    for i, ax in enumerate(panels):
        grid = ax.get_subplotspec()
        rows, columns = grid.get_gridspec().get_geometry() if grid else (1, 1)
        # Only the first column keeps its y label, and only the lowest panel of a column its x
        # label.
        if i % columns:
            ax.set_ylabel("")
        if i + columns < len(panels):
            ax.set_xlabel("")
        across = int((width / columns - 0.4) / letter)
        down = int((height / rows - 0.5) / letter)
        for text, letters in ((ax.title, across), (ax.xaxis.label, across), (ax.yaxis.label, down)):
            if not is_math_text(text.get_text()) and "\n" not in text.get_text():
                text.set_text(textwrap.fill(text.get_text(), max(letters, 12)))


def _add_legend(
    figure: Figure, look: StyleSpec, handles: Sequence[Any], title: str | None
) -> tuple[Legend | None, str]:
    """Add the legend, and return it with its place, "right" or "below", if it needs extra room."""
    if not handles or look.legend == "none":
        return None, ""
    options: dict[str, Any] = {"handles": handles, "title": title, "alignment": "left"}
    if look.legend == "inside":
        _disable_math(figure.axes[0].legend(loc="best", **options))
        return None, ""

    def add(columns: int, **place: Any) -> Legend:
        for legend in figure.legends:
            legend.remove()
        return _disable_math(figure.legend(ncols=columns, borderaxespad=0.3, **place, **options))

    legend = add(1, loc="upper right")
    legend_width, legend_height = _size(legend)
    fits_beside = not look.inches or legend_width <= MAX_LEGEND_SHARE * look.inches
    max_height = look.height or MAX_LEGEND_HEIGHT
    if look.height and legend_height > look.height:
        fits_beside = False
    if look.legend == "right" or (look.legend != "below" and fits_beside):
        if legend_height > max_height:
            legend = add(math.ceil(legend_height / max_height), loc="upper right")
        return legend, "right"
    width = look.inches or figure.get_size_inches()[0]
    if title:
        options["title"] = title.replace("\n", " ")
    # Below the panels, use as many columns as fit into the width.
    for columns in range(len(handles), 0, -1):
        legend = add(columns, loc="lower center")
        if _size(legend)[0] <= width:
            return legend, "below"
    letters = max(len(text.get_text()) for text in legend.get_texts())
    for text in legend.get_texts():  # break a label that is wider than the figure
        text.set_text(textwrap.fill(text.get_text(), int(letters * width / _size(legend)[0]) - 6))
    return legend, "below"


def _disable_math(legend: Legend) -> Legend:
    for text in legend.get_texts():
        text.set_parse_math(False)  # labels may contain a $
    return legend


def _size(legend: Legend) -> tuple[float, float]:
    """Return the width and height of a legend in inches, with some room around it."""
    box = legend.get_window_extent()
    figure = legend.get_figure(root=True)
    assert figure is not None
    return box.width / figure.dpi + 0.1, box.height / figure.dpi + 0.1


def save(figure: Figure, form: str) -> bytes:
    """Render a figure in one format.

    Args:
        figure: The finished figure.
        form: "svg", "png", "pdf" or "pgf". Save "pgf" last, since that replaces the texts of the
            figure by their LaTeX source.

    Returns:
        The content of the file.

    Raises:
        UserError: If pdflatex, which "pgf" needs, is missing or fails.
    """
    out = io.BytesIO()
    # leave out the date and the renderer's version, so that the bytes only depend on the records
    omitted = {
        "svg": ("Date", "Creator"),
        "png": ("Software",),
        "pdf": ("CreationDate", "Creator", "Producer"),
    }
    options: Any = {"metadata": dict.fromkeys(omitted[form])} if form in omitted else {}
    if form == "pgf":
        _set_in_latex(figure)
    try:
        figure.savefig(out, format=form, dpi=150, **options)
    except (OSError, RuntimeError) as error:
        if form != "pgf":
            raise
        message = f"a figure in the format pgf needs pdflatex: {error}; install it, or remove pgf"
        raise UserError(message) from None
    except ValueError as error:
        if not (cause := re.search(r"^! (.*)", str(error), re.MULTILINE)):
            raise
        message = f"pdflatex cannot draw the figure ({cause[1]}): rename its labels, or remove pgf"
        raise UserError(message) from None
    return _renumber_ids(out.getvalue()) if form == "svg" else out.getvalue()


def _set_in_latex(figure: Figure) -> None:
    """Replace all texts by their source in LaTeX."""

    def source(text: Text) -> str:
        if tick := re.fullmatch(r"\$\\mathdefault\{(.*)\}\$", text.get_text()):
            return f"${tick[1]}$"  # a power of ten is LaTeX already
        if text.get_parse_math() and is_math_text(text.get_text()):  # the user's own formulas
            parts = re.split(r"(\$[^$]*\$)", text.get_text())
            return "".join(part if i % 2 else latex(part) for i, part in enumerate(parts))
        return "\n".join(map(latex, text.get_text().split("\n")))

    ticks: set[Text] = set()
    shared: set[int] = set()
    for axis in (axis for ax in figure.axes for axis in (ax.xaxis, ax.yaxis)):
        for kind in ("major", "minor"):  # within one power of ten, only minor ticks have numbers
            minor = kind == "minor"
            if id(getattr(axis, kind)) not in shared:  # panels with one scale have the same ticks
                shared.add(id(getattr(axis, kind)))
                labels = [source(tick) for tick in axis.get_ticklabels(minor=minor)]
                places = axis.get_ticklocs(minor=minor).tolist()
                getattr(axis, f"set_{kind}_locator")(FixedLocator(places))
                getattr(axis, f"set_{kind}_formatter")(FixedFormatter(labels))
            ticks |= set(axis.get_ticklabels(minor=minor))
    for text in figure.findobj(Text):
        if isinstance(text, Text) and text not in ticks:
            text.set_text(source(text))


def _renumber_ids(svg: bytes) -> bytes:
    """Number the ids that matplotlib hashes from coordinates, whose last bits vary by processor."""
    numbers: dict[bytes, int] = {}

    def number(match: re.Match[bytes]) -> bytes:
        return b"%s%d" % (match[1], numbers.setdefault(match[0], len(numbers) + 1))

    return re.sub(rb'(?<=["#])([a-z])[0-9a-f]{10}(?=[")])', number, svg)


Part = Table | Drawing | dict[str, bytes]
"""A part of a report: a table, a figure, or a dict of further files by their path."""
