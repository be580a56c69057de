"""Graphs in files: every format describes the same graph, or is refused."""

from __future__ import annotations

import gzip
from pathlib import Path

import networkx as nx
import pytest

import teleport_bench as tb
from teleport_bench import UserError
from teleport_bench.topologies import graph as limits
from teleport_bench.topologies.graph import links_of

LINKS = [(0, 1), (0, 2), (1, 2), (2, 3)]
PLAIN = "0 1\n0 2\n1 2\n2 3\n"
GRAPHML = "<graphml><graph edgedefault='directed'>{}</graph></graphml>"
NODES = "".join(f"<node id='{i}'/>" for i in range(4))
EDGES = "".join(f"<edge source='{i}' target='{j}'><data key='w'>2</data></edge>" for i, j in LINKS)
GML = "".join(f'node [ id {i} label "a ] {i}" ]\n' for i in range(4)) + "".join(
    f"edge [ source {i} target {j} value 2 ]\n" for i, j in LINKS
)

SAME = {
    "a comment": "# two\n% comments\n" + PLAIN.replace("1 2", "1 2 # a third"),
    "a heading": "a b\n" + PLAIN,
    "a heading in words": "Source,Target,Weight\n" + PLAIN.replace(" ", ",").replace("\n", ",1\n"),
    "a title": "Links of the lab\n\n" + PLAIN,
    "a title above the number of nodes": "The lab's network\n4\n" + PLAIN,
    "a title in a spreadsheet": "Rail links,,\n,,\nfrom,to,km\nA,B,2\nA,C,1\nB,C,3\nC,D,1\n",
    "two titles": "Rail links, north\nMeasured in May\nsource,target\nA,B\nA,C\nB,C\nC,D\n",
    "a title above any heading": "Rail links;\ncity;neighbour\nA;B\nA;C\nB;C\nC;D\n",
    "the separator of Excel": "sep=,\nsource,target\n" + PLAIN.replace(" ", ","),
    "the separator of Excel above links": '"sep=;"\n' + PLAIN.replace(" ", ";"),
    "a column of numbers": ",source,target\n7,0,1\n8,0,2\n9,1,2\n10,2,3\n",
    "commas": PLAIN.replace(" ", ", ").replace("\n", ",\n"),
    "semicolons": PLAIN.replace(" ", ";").replace("\n", ";0,5\n"),
    "tabs and blanks": PLAIN.replace("0 1", " 0 \t1 "),
    "arrows": PLAIN.replace(" ", " -> "),
    "lines": PLAIN.replace(" ", "--"),
    "weights": PLAIN.replace("\n", " 1\n"),
    "attributes": PLAIN.replace("\n", " {'weight': 2, 'a': 'b c'}\n"),
    "both directions": PLAIN + "1 0\n2 0\n2 1\n3 2\n3 3\n",
    "numbers with a point": PLAIN.replace(" ", ".0 ").replace("\n", ".0\n"),
    "a heading and a link like counts": "source,target\n3,2\n0,1\n0,2\n1,2\n",
    "numbers from 1": "1 2\n1 3\n2 3\n3 4\n",
    "names": "New York,Köln\nNew York,Rome\nKöln,Rome\nRome,Oslo\n",
    "names in quotes": '"New York" Köln\n"New York" Rome\nKöln Rome\nRome Oslo\n',
    "any heading above names": "city,neighbour\nA,B\nA,C\nB,C\nC,D\n",
    "accents in two encodings": "A,K\u00f6ln\nA,C\nKo\u0308ln,C\nC,D\n",
    "symbols in capitals": "a A\na b\nA b\nb B\n",
    "the number of nodes": "4\n0 1\n0 2\n1 0\n1 2\n2 0\n2 1\n2 3\n3 2\n",
    "the number of nodes and a link like counts": "4\n4 3\n1 2\n1 3\n2 3\n",
    "Windows": PLAIN.replace("\n", "\r\n"),
    "Pajek": '*Vertices 4\n1 "a"\n2 "a"\n*Edges\n1 2 5\n1 3\n*Arcslist\n3 2 4\n',
    "Pajek without names": "*Vertices 4\r\n*Arcs\r\n1 2\r\n1 3\r\n2 3\r\n3 4\r\n",
    "Matrix Market": "%%MatrixMarket matrix coordinate real symmetric\n%\n4 4 4\n"
    "2 1 0.5\n3 1 1\n3 2 1\n4 3 1\n",
    "GraphML": GRAPHML.format(NODES + EDGES),
    "GML": f'Creator "me"\ngraph\n[ comment "of\n two lines" directed 1\n{GML}]\n',
}


def written(folder: Path, text: str, name: str = "net.txt", encoding: str = "utf-8") -> Path:
    (folder / name).write_bytes(text.encode(encoding))
    return folder / name


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("way", SAME)
def test_all_formats_describe_the_same_graph(way: str, encoding: str, tmp_path: Path) -> None:
    assert links_of(written(tmp_path, SAME[way], encoding=encoding)) == LINKS


def test_the_end_of_a_name_may_be_in_capitals_and_the_file_compressed(tmp_path: Path) -> None:
    assert links_of(written(tmp_path, f"graph [\n{GML}]", "NET.GML")) == LINKS
    for name, text in (("a.adjlist.gz", "0 1 2\n1 2\n2 3\n3\n"), ("a.txt.GZ", PLAIN)):
        (tmp_path / name).write_bytes(gzip.compress(text.encode()))
        assert links_of(tmp_path / name) == LINKS


REFUSED = {
    "first line, '5 4', is either a link or the numbers": "5 4\n1 2\n1 3\n1 4\n1 5\n",
    "first line, '5 5 4', is either": "5 5 4\n1 2\n1 3\n1 4\n1 5\n",
    "line 2: expected two nodes, as in `0 1`, got 'what'": "0 1\nwhat\n",
    "line 1: expected a link of two nodes, got 'what is this': put commas": "what is this\n",
    "line 1: expected two nodes, as in `0 1`, got '{\"nodes\": \\[1, 2]}'": '{"nodes": [1, 2]}',
    "line 1: expected .*, got 'graph {'": "graph {\n0 -- 1;\n}\n",
    "line 1: expected .*, got '0: 1 2'": "0: 1 2\n1: 0\n",
    "line 2: expected .*, got '0 1, 1 2'": "0, 1\n0 1, 1 2\n",
    "line 1: expected .*, got '0,1;1,2'": "0,1;1,2\n",
    "line 1: expected .*, got 'graph { 0 -- 1; }'": "graph { 0 -- 1; }\n",
    "line 2: expected .*, got 'p edge 3 2'": "c hello\np edge 3 2\ne 1 2\ne 2 3\n",
    "look like a matrix": "0 1 1\n1 0 1\n1 1 0\n",
    "look like an adjacency list": "0 1 3\n1 0 2\n2 1 3\n3 2 0\n",
    "look like an adjacency list: rename": "0 1 2 3\n1 2\n",
    "node '4' has no link": "*Vertices 4\n*Edges\n1 2\n2 3\n",
    "leads to '9', which is not in the list of nodes": GRAPHML.format(
        NODES + "<edge source='0' target='9'/>"
    ),
    "is not complete XML": GRAPHML.format(NODES + EDGES)[:-20],
    "no complete graph": f"graph [\n{GML}",
    "lists node '0' twice": f"graph [\n{GML} node [ id 0 ]\n]",
    "more than one graph": f"graph [\n{GML}]\ngraph [ node [ id 7 ] ]",
    "both 'Bonn' and 'BONN': write them alike": "Berlin,Bonn\nBONN,Kiel\nKiel,Berlin\n",
    "both 'Kiel' and 'KIEL'": "Kiel,Bonn\nBONN1,KIEL\n",
    "both 'St Paul' and 'St  Paul'": "Rome,St Paul\nSt  Paul,Rome\n",
    "line 1: expected a link, or the number of nodes that have links, 4, got '5'": "5\n" + PLAIN,
    "'id city neighbour' does not say which columns": "id,city,neighbour\n1,A,B\n2,B,C\n",
    "has no links": "\n# nothing\n",
}


@pytest.mark.parametrize("words", REFUSED)
def test_ambiguous_files_are_refused_with_the_reason(words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=words):
        links_of(written(tmp_path, REFUSED[words]))


def test_the_encoding_of_xml_is_read_from_the_file(tmp_path: Path) -> None:
    text = "<?xml version='1.0' encoding='latin-1'?><!-- für -->" + SAME["GraphML"]
    for encoding in ("latin-1", "utf-16"):  # the second one as an editor saves it
        assert links_of(written(tmp_path, text, encoding=encoding)) == LINKS


def test_a_file_in_another_encoding_is_refused_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="not in UTF-8: line 1"):
        links_of(written(tmp_path, "Köln Rome\n", encoding="latin-1"))


def test_too_many_links_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LINKS", 3)
    for text in (PLAIN, SAME["GraphML"], SAME["GML"]):
        with pytest.raises(UserError, match="more than the maximum of 3 links"):
            links_of(written(tmp_path, text))
    with pytest.raises(UserError, match="more than the maximum of 3 links"):
        links_of(nx.complete_graph(4))


PATH = [(i, i + 1) for i in range(1, 20_000)]
LARGE = {
    "a list": "".join(f"{i} {j}\n" for i, j in PATH) + "not a link at all",
    "Pajek": "*Vertices 9\n*Edges\n" + "".join(f"{i} {j}\n" for i, j in PATH) + "*Matrix",
    "GML": "graph [" + "".join(f"edge [ source {i} target {j} ]" for i, j in PATH),
    "nodes of GML": "graph [" + "".join(f"node [ id {i} ]" for i, _ in PATH),
    "GraphML": "<graphml><graph>" + "".join(f"<edge source='{i}' target='{j}'/>" for i, j in PATH),
}
"""Files with a fault at their end."""


@pytest.mark.parametrize("way", LARGE)
def test_a_large_file_is_refused_before_its_end_is_parsed(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_LINKS", 10)
    with pytest.raises(UserError, match="more than the maximum of 10 links"):
        links_of(written(tmp_path, LARGE[way]))


@pytest.mark.parametrize("way", SAME)
def test_a_graph_at_the_limit_is_read(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_LINKS", len(LINKS))
    assert links_of(written(tmp_path, SAME[way])) == LINKS


@pytest.mark.parametrize(
    ("text", "degrees"),
    [
        *((f"A - N{m}B\nB{m}C--D\nC--D{m}A - N\n", [2, 2, 2]) for m in "\t,;"),
        ("A - N\tB\nA - N\tC\nA - N\tD\n", [1, 1, 1, 3]),
        ("A - N,B - N\nB - N,C - N\nC - N,A - N\n", [2, 2, 2]),
        ("a - b\t5\nb - c\t6\nc - a\t7\n", [2, 2, 2]),
        ("a\t->\tb\nb\t->\tc\nc\t->\ta\n", [2, 2, 2]),
        ("a, FR - b, FR\nb, FR - c, FR\nc, FR - a, FR\n", [2, 2, 2]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*have a 'weight'")
def test_a_dash_is_part_of_a_name_where_a_separator_divides_names(text, degrees, tmp_path):
    (tmp_path / "links.txt").write_text(text)
    edges = tb.Network(links=str(tmp_path / "links.txt"), latency=0.01, compute=0).links["edges"]
    assert sorted(degree for _, degree in nx.Graph([*map(tuple, edges)]).degree) == degrees
