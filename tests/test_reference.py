"""The reference is generated from the package, and links between files are valid."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

from forked import call_in_a_process

import teleport_bench
import teleport_kernels
from teleport_bench.core.registry import KINDS

ROOT = Path(__file__).parents[1]
REFERENCE = ROOT / "docs" / "reference"


def check_reference() -> None:
    program = str(ROOT / "docs" / "reference.py")
    sys.argv = [program, "--check"]
    runpy.run_path(program, run_name="__main__")


def test_the_reference_is_up_to_date() -> None:
    """In a separate process, since other tests register components."""
    call_in_a_process(check_reference)


def test_every_key_of_a_suite_has_a_meaning() -> None:
    """The meaning is the string below the key's field."""
    page = (REFERENCE / "suite.md").read_text()
    keys, metrics = page.split("## Metrics")
    rows = re.findall(r"^\| `(\w+)` \| (?:(.*?)<br>)?.* \|$", keys, re.MULTILINE)
    assert len(rows) > 80
    assert [key for key, meaning in rows if not meaning.strip()] == []
    assert "`test_accuracy`" in metrics
    for model in ("[run]", "[[claim]]", "[tune]", "[network]", "[style]"):
        assert f"## {model}\n" in page


def test_shared_keys_are_listed_once_and_internal_ones_on_their_own_page() -> None:
    page = (REFERENCE / "suite.md").read_text("utf-8")
    assert page.count("| `where` |") == page.count("| `caption` |") == 1
    settings = page.partition("## [run]")[2].partition("\n## ")[0]
    internal = (REFERENCE / "files.md").read_text("utf-8").partition("## Internal keys")[2]
    for key in teleport_bench.RunSpec.model_fields.keys() - {"losses"}:  # it is derived
        assert (f"| `{key}` |" in settings) != (f"| `{key}` |" in internal), key


def test_components_and_commands_are_listed() -> None:
    components = (REFERENCE / "components.md").read_text()
    methods = (REFERENCE / "methods.md").read_text("utf-8")
    for kind in KINDS:
        own = (e.name for e in kind if e.component.__module__.startswith("teleport_bench."))
        for name in own:
            is_algorithm = kind is teleport_bench.ALGORITHMS
            assert (f"## `{name}`\n" in methods) if is_algorithm else f"### `{name}`" in components
    assert "### `dsgd`" not in components
    assert "`--shard I/N`" in (REFERENCE / "commands.md").read_text()


def test_every_option_of_a_command_has_a_meaning() -> None:
    assert not re.findall(r"^\| (.*) \|  \|$", (REFERENCE / "commands.md").read_text(), re.M)


def test_numbers_are_written_as_numbers_and_in_full() -> None:
    components = (REFERENCE / "components.md").read_text()
    assert "*`1` or `2` or `4`*; default `1`" in components  # `shrink` refuses "2"
    assert "≤ 1,048,576*" in (REFERENCE / "suite.md").read_text()


def test_each_public_name_is_on_one_page() -> None:
    """If not, add it to `PYTHON_PAGES` in docs/reference.py."""
    pages = "".join(page.read_text() for page in REFERENCE.glob("*.md"))
    packages = {"tb": teleport_bench, "tk": teleport_kernels}
    public = [f"{alias}.{name}" for alias, package in packages.items() for name in package.__all__]
    assert sorted(re.findall(r"^### `(t[bk]\.\w+)`$", pages, re.MULTILINE)) == sorted(public)


def test_the_python_pages_have_signatures_arguments_members_and_examples() -> None:
    kernels, plugins, running = (
        (REFERENCE / f"{name}.md").read_text("utf-8") for name in ("kernels", "plugins", "running")
    )
    nodes = kernels.partition("### `tk.Nodes`\n")[2].partition("\n### ")[0]
    assert "```python\ntk.Nodes(\n    model: nn.Module,\n" in nodes
    assert "- `n`: The number of nodes.\n" in nodes
    assert "```pycon\n>>> nodes = tk.Nodes(" in nodes
    assert "#### `Nodes.mean_model`\n" in nodes
    assert "Nodes.load_state_dict" not in nodes  # torch's members would change with its version
    assert "#### `GossipSGD.zero_grad`\n" in kernels  # from a base class of ours
    assert re.search(r"^- `needs_static_graph: .* = \w+`: \w", plugins, re.MULTILINE)
    for operation in (name for name in vars(teleport_bench.Round) if not name.startswith("_")):
        assert f"#### `Round.{operation}`" in plugins or f"- `{operation}: " in plugins
    assert "#### `Registry.register`\n" in plugins
    assert not re.search(r" at 0x|^:::|inspect\._empty", kernels + plugins + running, re.MULTILINE)


def test_sections_of_docstrings_are_rendered_and_not_copied() -> None:
    components = (REFERENCE / "components.md").read_text()
    assert "| `final` | The fraction of the learning rate that is left" in components
    for page in REFERENCE.glob("*.md"):
        headings = r"^(Args|Returns|Raises|Attributes|Example):"
        assert not re.search(headings, without_code(page), re.MULTILINE), page.name


def without_code(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the addresses of a page's headings."""
    headings = re.findall(r"^#+ (.*)", without_code(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_between_files_are_valid() -> None:
    pages = [
        *ROOT.glob("*.md"),
        *ROOT.glob("[ks]*/**/README.md"),
        *ROOT.glob("results/**/README.md"),
    ]
    broken = []
    for page in [*pages, *(ROOT / "docs").rglob("*.md")]:
        for path, anchor in re.findall(r"\]\(([^)\s#:]*)(?:#([^)\s]+))?\)", without_code(page)):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(ROOT)} links to {path}#{anchor}")
    assert broken == []
