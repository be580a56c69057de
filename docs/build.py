"""Builds the site: `python docs/build.py` writes it to out/site, which a browser opens as files.

The site has README.md as its first page, the pages of this folder, the licences of installed
packages, and every file of the repository that a page links to, so that links work as in a
checkout. A broken link fails the build.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from latex2mathml.converter import convert
from reference import licences_page  # in this folder

from teleport_bench.record.store import SUITE_FILE
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report

DOCS = Path(__file__).parent.resolve()
ROOT = DOCS.parent
SOURCES = ROOT / "out" / "docs"

LINK = re.compile(r'(\]\(|src=")([^)\s"#:]+)')
FENCE = re.compile(r"(^ *```.*?^ *```)", re.DOTALL | re.MULTILINE)
DISPLAYED = re.compile(r"^```math\n(.*?)^```", re.DOTALL | re.MULTILINE)
INLINE = re.compile(r"\$`(.+?)`\$")
COPIED_UNCHANGED = (".html", ".svg", ".png", ".csv", ".json", ".ipynb")


def main() -> int:
    """Write the sources and build the site; return the exit code."""
    shutil.rmtree(SOURCES, ignore_errors=True)
    write_sources()
    settings = (ROOT / "zensical.toml").read_text()
    menu = re.findall(r'= "(\S+\.md)"', settings)
    missing = [page for page in menu if not (SOURCES / page).is_file()]
    if missing:
        sys.exit(f"zensical.toml has pages in its menu that are not there: {', '.join(missing)}")
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean"]
    return subprocess.run(command, cwd=ROOT, check=False).returncode


def write_sources() -> None:
    """Write every page of the site as Markdown, and the files that pages show, to `SOURCES`."""
    _write("reference/licences.md", licences_page())
    shutil.copytree(DOCS / "assets", SOURCES / "assets")
    waiting = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
    visited = set()
    for path in waiting:  # grows while links are followed
        if path in visited:
            continue
        visited.add(path)
        address = address_of(path)
        if path.name == "index.html":  # a report, of which a checkout only has the records
            _write(address, build(*open_report(path.parent))[1]["index.html"].decode())
        elif path.suffix in COPIED_UNCHANGED:
            (SOURCES / address).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, SOURCES / address)
        elif path.suffix == ".md":
            text, linked = relinked(path)
            _write(address, typeset(text))
            waiting += linked
        else:
            _write(address, f"# {path.name}\n\n````{path.suffix[1:]}\n{path.read_text()}\n````\n")


def relinked(page: Path) -> tuple[str, list[Path]]:
    """Return a page with the links that it has on the site, and the files to which they lead."""
    linked = []
    folder = Path(address_of(page)).parent

    def link(match: re.Match[str]) -> str:
        target = _target(page, match[2])
        if target is None:  # the build reports it
            return match[0]
        linked.append(target)
        return match[1] + os.path.relpath(address_of(target), folder)

    parts = FENCE.split(page.read_text())
    parts[::2] = [LINK.sub(link, part) for part in parts[::2]]
    return "".join(parts), linked


def typeset(text: str) -> str:
    """Turn formulas in GitHub's notation into MathML, which browsers show without a script."""
    block = '<div style="overflow: auto hidden; padding: 0.4em 0">{}</div>'
    text = DISPLAYED.sub(lambda formula: block.format(convert(formula[1], display="block")), text)
    return INLINE.sub(lambda formula: convert(formula[1]), text)


def address_of(path: Path) -> str:
    """Return the place of a file of the repository within the site's sources."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    place = path.relative_to(ROOT)
    if place.name == "README.md":  # other pages may have a page of results next to them
        return "index.md" if path.parent == ROOT else (place.parent / "about.md").as_posix()
    is_displayed = place.suffix in (".md", *COPIED_UNCHANGED)
    return place.as_posix() if is_displayed else f"{place.as_posix()}.md"


def _target(page: Path, link: str) -> Path | None:
    """Return the file that a link leads to, or None. A folder leads to its README or report."""
    path = Path(os.path.normpath(page.parent / link))
    if path.is_dir():
        if (path / "README.md").is_file():
            return path / "README.md"
        return path / "index.html" if (path / SUITE_FILE).is_file() else None
    return path if path.is_file() and path.is_relative_to(ROOT) else None


def _write(address: str, text: str) -> None:
    path = SOURCES / address
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


if __name__ == "__main__":
    sys.exit(main())
