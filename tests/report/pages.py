"""Helpers that read the files of a report, and parts of suites for several tests."""

import base64
import csv
import gzip
import html
import io
import json
import re
from html.parser import HTMLParser

from PIL import Image

from teleport_bench.report.items import figures
from teleport_bench.report.results import Results


def rows_of(markdown):
    """Return the rows of a Markdown table as lists of cells, header and rule first."""
    lines = [line for line in markdown.splitlines() if line.startswith("|")]
    return [[c.strip() for c in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]


def csv_rows(content):
    """Return the rows of a CSV file by column."""
    return list(csv.DictReader(io.StringIO(content.decode())))


def page_data(page):
    """Return the charts and the explorer that are packed into a page."""
    text = page.decode() if isinstance(page, bytes) else page
    packed = re.search(r'id="data\.">(.*?)<', text)[1]
    return json.loads(gzip.decompress(base64.b64decode(packed)))


class Page(HTMLParser):
    """The tags, attributes and texts of an HTML page."""

    def __init__(self, html):
        super().__init__()
        self.tags, self.links, self.sources, self.handlers = [], [], [], []
        self.ids = []
        self.texts, self.items, self.styles, self.scripts = [], [], [], []
        self._stack = []
        self.feed(html)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        self._stack.append(tag)
        for name, value in attrs:
            if name == "id":
                self.ids.append(value)
            elif name == "href":
                self.links.append(value)
            elif name in ("src", "srcset", "data", "poster", "action"):
                self.sources.append(value)
            elif name.startswith("on"):
                self.handlers.append((name, value))

    def handle_endtag(self, tag):
        while self._stack and self._stack.pop() != tag:
            pass

    def handle_data(self, data):
        inside = self._stack[-1] if self._stack else ""
        into = {"style": self.styles, "script": self.scripts}.get(inside, self.texts)
        into.append(data)
        if inside == "li":
            self.items.append(data)


def report(bench, folder, *options):
    return bench("report", "suite", "--out", folder.parent, *options)


REPORT_FILES = [
    "index.html",
    "runs.csv",
    *(
        f"tables/{name}.{form}"
        for name in ("gap", "details")
        for form in ("md", "csv", "tex", "float.tex")
    ),
    *(
        f"figures/{name}.{form}"
        for name in ("curves", "finals")
        for form in ("svg", "png", "pdf", "csv")
    ),
]


def shown(markdown):
    """Return what a reader sees of inline Markdown.

    Tags vanish, and so do the marks of emphasis, code, deletions, links and formulas.
    """
    kept = []
    text = re.sub(
        r"\\([!-/:-@\[-`{-~])", lambda m: kept.append(m[1]) or f"\0{len(kept) - 1}\0", markdown
    )
    text = re.sub(r"<[!/a-z?][^>]*>|<[^<>\s]*>", "", text)
    text = re.sub(r"(`+|\$)(.+?)\1", r"\2", text)
    text = re.sub(r"!?\[([^\]]*)\]\([^)]*\)", r"\1", text)
    text = re.sub(r"(?<![^\W_])(_+)(?=\S)([^_]+?)(?<=\S)\1(?![^\W_])", r"\2", text)
    text = re.sub(r"(\*+|~+)(?=\S)(.+?)(?<=\S)\1", r"\2", text)
    text = html.unescape(text)
    return re.sub("\0(\\d+)\0", lambda m: kept[int(m[1])], text)


def of(label, nodes, seed, status):
    """Return a score for `hand` that gives one run a status, and a number to all others."""
    return lambda run: (
        status
        if (run.label, run.spec.nodes, run.spec.seed) == (label, nodes, seed)
        else run.spec.seed + 1.0
    )


ONE_FIGURE = {"name": "finals", "y": "objective_gap", "x": "nodes"}


def assert_image(content):
    with Image.open(io.BytesIO(content)) as image:
        assert image.format == "PNG"
        image.load()
        assert min(image.size) > 100
        low, high = image.convert("L").getextrema()
    assert low < high  # something is drawn


def draw(suite, records):
    """Return the first figure of a suite by form."""
    return figures.draw(Results.of(suite, records), suite.spec.figure[0]).forms


def colours(svg):
    return set(re.findall(r"stroke: (#[0-9a-f]{6})", svg.decode()))


def many(count):
    betas = [{"algorithm": "dsgd", "momentum": i / 1000} for i in range(count)]
    return [beta | {"label": f"beta {beta['momentum']}"} for beta in betas]


def missed(run):
    """Let D-SGD miss its target with 4 nodes, and with 6 nodes on seed 1."""
    if run.label == "D-SGD" and (run.spec.nodes == 4 or run.spec.seed == 1):
        return None
    return 4 + run.spec.seed
