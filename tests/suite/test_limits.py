"""Excessive suites, and invalid files and names, are refused with a message."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from systems import make_pipe

from teleport_bench import Suite, UserError
from teleport_bench.suite import toml
from teleport_bench.suite.keys import MAX_ITEMS
from teleport_bench.suite.points import MAX_RUNS
from teleport_bench.suite.settings import check_name
from teleport_bench.suite.sources import suite_name
from teleport_bench.suite.toml import MAX_BYTES

SHORT = """title = "short"
run = { nodes = 4, rounds = 2, lr = 0.1, problem = { name = "quadratic", dim = 3 } }
"""
METHOD = 'method = [{ algorithm = "dsgd" }]\n'
NO_LR = SHORT.replace("lr = 0.1, ", "")
ITEM = '[[{}]]\nname = "{}"\n'
TABLE = ITEM.format("table", "gap") + 'values = ["consensus"]\n'


def numbers(n: int) -> list[int]:
    return list(range(1, n + 1))


SUITES: dict[str, tuple[str, str]] = {
    # a suite: what is said of it
    "a product of lists": (
        SHORT + METHOD + "[grid]\n" + "".join(f"'k{i}' = [1, 2]\n" for i in range(60)),
        f"line 4: more than {MAX_RUNS} runs: make the grid smaller",
    ),
    "a list": (
        SHORT + METHOD + f"[grid]\nseed = {numbers(320)}\nrounds = {numbers(320)}\n",
        f"line 4: more than {MAX_RUNS} runs",
    ),
    "methods and lists together": (
        SHORT
        + "".join(
            f'[[method]]\nlabel = "{i}"\nalgorithm = "dsgd"\ngrid = {{ seed = {numbers(300)} }}\n'
            for i in range(40)
        )
        + f"[grid]\nrounds = {numbers(9)}\n",
        "more than 100000 runs",
    ),
    "a product of tuning": (
        NO_LR
        + METHOD
        + f"[tune]\nmetric = 'consensus'\nlr = {numbers(400)}\nseeds = {numbers(400)}\n",
        f"more than {MAX_RUNS} runs",
    ),
    "a value of a list twice": (
        SHORT + METHOD + "[grid]\nseed = " + str([0, *range(200)]),
        "two methods or grid points are the same run",
    ),
    "methods": (
        SHORT + '[[method]]\nalgorithm = "dsgd"\n' * (MAX_ITEMS + 1),
        f"method: list should have at most {MAX_ITEMS} items",
    ),
    "tables": (
        SHORT + METHOD + TABLE * (MAX_ITEMS + 1),
        f"table: list should have at most {MAX_ITEMS} items",
    ),
    "mistakes": (
        SHORT + METHOD + "".join(f"k{i} = 1\n" for i in range(5000)),
        "line 4: k0: unknown key",
    ),
    "mistakes in many tables": (
        SHORT + METHOD + (ITEM.format("table", "x") + "values = []\n") * 400,
        "and 380 more mistakes",
    ),
    "sizes of a theory": (
        SHORT + METHOD + f"[theory]\nnodes = {numbers(101)}\n",
        "theory.nodes: list should have at most 100 items",
    ),
    "lists within lists": (
        SHORT + METHOD + f"grid = {'[' * 3000}{']' * 3000}",
        "tables or lists are nested more than 20 deep",
    ),
    "tables within tables": (
        SHORT + METHOD + f"[small.{'.'.join('a' * 3000)}]\nb = 1",
        "tables or lists are nested more than 20 deep: remove the inner ones",
    ),
    "a number of thousands of digits": (
        SHORT + METHOD + f"alone = {'9' * 5000}",
        "expected numbers of at most 100 digits",
    ),
}


@pytest.mark.parametrize(("text", "words"), SUITES.values(), ids=SUITES)
def test_suites_beyond_the_limits_are_refused(
    write: Callable[..., Path], text: str, words: str
) -> None:
    path = write(text)
    with pytest.raises(UserError) as error:
        Suite.load(str(path))
    assert str(error.value).startswith(f"{path}")
    assert words in str(error.value)
    assert len(str(error.value)) < 10_000


def test_settings_without_effect_only_at_small_scale_are_accepted(
    write: Callable[..., Path],
) -> None:
    text = SHORT + METHOD + "[grid]\nnodes = [4, 6]\n" + TABLE + "where = { nodes = [4, 6] }\n"
    small = write(text + "[small.grid]\nnodes = [4]\n")
    assert len(Suite.load(str(small), scale="small").planned()) == 1


# Files


def pipe(path: Path) -> None:
    make_pipe(path)


def huge(path: Path) -> None:
    with path.open("wb") as file:
        file.truncate(2**30)


def link_to_a_pipe(path: Path) -> None:
    pipe(path.with_name("pipe"))
    path.symlink_to("pipe")


FILES: dict[str, tuple[Callable[[Path], object], str]] = {
    "a pipe": (pipe, "it is not a regular file"),
    "a gigabyte": (huge, f"more than {MAX_BYTES:,} bytes"),
    "a link to a pipe": (link_to_a_pipe, "it is not a regular file"),
    "a link to itself": (lambda path: path.symlink_to(path.name), "symbolic links"),
    "a folder": (lambda path: path.mkdir(), "Is a directory"),
}


@pytest.mark.parametrize(("make", "words"), FILES.values(), ids=FILES)
def test_other_files_than_suites_are_refused_unread(
    tmp_path: Path, make: Callable[[Path], object], words: str
) -> None:
    path = tmp_path / "x.toml"
    make(path)
    with pytest.raises(UserError) as error:
        Suite.load(str(path))
    assert str(error.value).startswith(f"cannot read suite {path}: ")
    assert words in str(error.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_a_suite_may_be_in_any_unicode_encoding_and_no_other(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "x.toml"
    path.write_bytes('title = "Köln"\r\n'.encode(encoding))
    assert toml.read(path)[0] == {"title": "Köln"}
    path.write_bytes('a = 1\ntitle = "Köln"'.encode("latin-1"))
    with pytest.raises(UserError, match=r"not in UTF-8: line 2 .*save it as UTF-8"):
        toml.read(path)


def test_only_the_dots_of_a_key_are_limited() -> None:
    latencies = [[0.5] * 32] * 32
    assert toml.parse(f"latencies = {latencies}", "x") == {"latencies": latencies}
    for key in ("a", '"a,"', "'a,'"):
        with pytest.raises(UserError, match="nested more than"):
            toml.parse(".".join([key] * 2000) + " = 1", "x")


def test_a_name_too_long_for_a_file_is_an_unknown_suite() -> None:
    with pytest.raises(UserError, match="unknown suite 'aaa"):
        Suite.load("a" * 5000)


@pytest.mark.parametrize("name", ["..toml", "...toml", ". .toml", " x.toml", "x..toml", "x .toml"])
def test_a_suite_without_a_valid_folder_name_is_refused(name: str) -> None:
    with pytest.raises(UserError, match=r"rename the file|choose another name"):
        suite_name(f"folder/{name}")


@pytest.mark.parametrize(
    "name", ["", ".", "..", "con", "NUL", "Com1", "aux.toml", "a ", "a.", "a\0b", "a\nb", "x" * 201]
)
def test_names_must_be_valid_file_names_on_every_system(name: str) -> None:
    with pytest.raises(UserError, match="choose another name"):
        check_name(name)


@pytest.mark.parametrize("name", ["a", "a.b", ".hidden", "été 2", "console", "x" * 200])
def test_all_other_names_are_valid(name: str) -> None:
    assert check_name(name) == name
