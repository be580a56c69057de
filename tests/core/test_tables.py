"""Data, networks and lists of edges are read below the same titles, with the same separators."""

import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from teleport_bench.conditions.latencies import read_latencies
from teleport_bench.core.errors import UserError
from teleport_bench.core.tables import split_rows
from teleport_bench.data.tabular.text_files import read_csv
from teleport_bench.topologies.graph import links_of

TITLES = ["", "Measurements\n", "Our lab\n\n", "Lab; north, May\nby Ann\n", 'The "big" lab\n']


@pytest.mark.parametrize("title", TITLES)
@pytest.mark.parametrize("separator", [",", ", ", ";", "\t", " "])
def test_every_kind_of_table_is_read_below_a_title(title, separator, tmp_path):
    def saved(text):
        (tmp_path / "table.csv").write_text(title + text.replace(",", separator))
        return tmp_path / "table.csv"

    data = read_csv(saved("x,label\n0.5,a\n2,b\n"), "it", ["label"])
    assert data.to_dict("list") == {"x": [0.5, 2], "label": ["a", "b"]}
    assert read_latencies(saved("node,a,b\na,0,1.5\nb,2,0\n")) == [[0, 1.5], [2, 0]]
    assert links_of(saved("source,target\nA,B\nB,C\nC,D\n")) == [(0, 1), (1, 2), (2, 3)]


@given(
    rows=st.lists(st.lists(st.text('a1 ,;"', max_size=3), max_size=4), max_size=5),
    separator=st.sampled_from(",;\t"),
)
def test_rows_are_those_that_the_csv_module_wrote(rows, separator):
    rows = [[f"x{cell}x" if cell else "" for cell in row] for row in rows]
    file = io.StringIO()
    csv.writer(file, delimiter=separator, lineterminator="\n").writerows(rows)
    expected = [(line, row) for line, row in enumerate(rows, 1) if any(row)]
    assert [*split_rows(file.getvalue(), separator)] == expected


def test_lines_are_counted_across_a_cell_with_a_line_break():
    rows = split_rows('a,"b\nc"\n\nd,,\n', ",")
    assert [*rows] == [(1, ["a", "b\nc"]), (4, ["d", "", ""])]


def test_a_huge_line_is_refused_before_it_is_parsed():
    with pytest.raises(UserError, match="a line has 100,001 cells"):
        next(split_rows("," * 100_000, ","))
