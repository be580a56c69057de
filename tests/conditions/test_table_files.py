"""The cells of small tables, in the forms in which people save them."""

import gzip

import pytest

from teleport_bench.conditions.table_files import read_cells
from teleport_bench.core.errors import UserError

MACHINES = [["compute", "upload"], ["0.5", "100 Mbit/s"], ["2", "1.5 Gbit/s"]]


@pytest.mark.parametrize(
    "content",
    [
        b"compute,upload\n0.5,100 Mbit/s\n2,1.5 Gbit/s\n",
        b'compute, upload\n"0,5", "100 Mbit/s"\n2, "1,5 Gbit/s"\n',
        b"sep=;\r\nOur cluster;;\r\n;;\r\n;compute;upload\r\n;0,5;100 Mbit/s\r\n;2;1,5 Gbit/s\r\n",
        b"Our two machines\ncompute upload\n0,5  100 Mbit/s  # slow\n\n2    1,5 Gbit/s\n",
        b"# measured; twice\n| compute | upload |\n|---|---|\n| 0.5 | 100 Mbit/s |\n|2|1.5 Gbit/s|",
        "compute\tupload\n0.5\t100 Mbit/s\n2\t1.5 Gbit/s\n".encode("utf-16"),
        "Geräte, gemessen\ncompute,upload\n0.5,100 Mbit/s\n2,1.5 Gbit/s\n".encode("utf-32"),
    ],
)
def test_all_forms_give_the_same_cells(content, tmp_path):
    (tmp_path / "nodes.csv").write_bytes(content)
    assert read_cells(tmp_path / "nodes.csv") == MACHINES


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ("upload\n100 Mbit/s\n2,5 Mbit/s\n", [["upload"], ["100 Mbit/s"], ["2.5 Mbit/s"]]),
        ("Times\ncompute\n0,5\n1,25\n", [["compute"], ["0.5"], ["1.25"]]),
        ("a;b\n1.234,5;2.000\n", [["a", "b"], ["1234.5", "2000"]]),
        ("a;b\n1,234.5;2,000\n", [["a", "b"], ["1234.5", "2000"]]),
        ("a,b\n1,\n,2\n", [["a", "b"], ["1", ""], ["", "2"]]),
        ('"a" "b"\n"1" 5 6\n', [["", "a", "b"], ["1", "5", "6"]]),
        ("a,b,c\n1,2,\n3,4,\n", [["a", "b", "c"], ["1", "2", ""], ["3", "4", ""]]),
        ("a,b\n#DIV/0!,2\n#3,4\n#5 is off\n", [["a", "b"], ["#DIV/0!", "2"], ["#3", "4"]]),
        ("a;b\n1\u00a0234,5;2'000\n", [["a", "b"], ["1234.5", "2000"]]),
        ("# nothing\n\n", []),
    ],
)
def test_single_columns_thousands_and_gaps(text, cells, tmp_path):
    (tmp_path / "nodes.csv").write_text(text, encoding="utf-8")
    assert read_cells(tmp_path / "nodes.csv") == cells


def test_files_that_are_no_text_are_refused(tmp_path):
    (tmp_path / "nodes.xlsx").write_bytes(gzip.compress(b"a,b\n1,2\n" * 50, mtime=0))
    with pytest.raises(UserError, match="save it as CSV"):
        read_cells(tmp_path / "nodes.xlsx")


def test_a_code_page_is_not_guessed(tmp_path):
    (tmp_path / "nodes.csv").write_bytes("node,compute\nKöln,1\n".encode("cp1252"))
    with pytest.raises(UserError, match=r"line 2 has .*save it as UTF-8"):
        read_cells(tmp_path / "nodes.csv")
