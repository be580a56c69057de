"""A float's caption is written for the reader of a paper, and advice only reaches its author."""

import pickle
import re

import pytest
from compared import GAP, B, results_of, table_of

from teleport_bench.report.build import terminal_summary
from teleport_bench.report.notes import Audience, Limit, Note
from teleport_bench.report.table import Table

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
RUN = {"problem": DIGITS, "nodes": 4, "lr": 0.1, "rounds": 4}
ACCURACY = {"values": ["test_accuracy"], "scale": 100, "pivot": "nodes"}


@pytest.fixture
def table(make_record):
    return lambda *arguments, **keys: table_of(results_of(make_record, *arguments, **keys))


def captions(table):
    return re.findall(r"\\caption\{(.*)\}", table.latex_float())


def test_a_caption_has_three_sentences(table):
    assert captions(table(table=ACCURACY, run=RUN)) == [
        r"Test accuracy, mean model (\%). Mean $\pm$ sample standard deviation over 3 seeds; the "
        "best mean of each comparison is bold; differences are A minus B, paired by seed, "
        r"$\pm$ half of the 95 \% interval. We use $k = 2$ for A."
    ]


@pytest.mark.parametrize("pivot", ["nodes", None])
@pytest.mark.parametrize("caption", ["", "Results", "Test accuracy", "Test accuracy in percent"])
def test_the_metric_and_its_unit_are_named_once(table, caption, pivot):
    text = table(table=ACCURACY | {"caption": caption, "pivot": pivot}, run=RUN).markdown()
    assert "test accuracy" in text.lower()
    assert len(re.findall(r"percent|\(%\)|times 100|by 100", text)) == 1


@pytest.mark.parametrize("caption", ["", "Both errors."])
def test_each_metric_has_its_own_caption(table, caption):
    layout = {"values": ["consensus", "test_accuracy"], "pivot": "nodes", "caption": caption}
    made = table(table=layout, run=RUN)
    first, second = (text.lower() for text in captions(made))
    assert ["consensus" in first, "ratios" in first, "accuracy" in first] == [True, True, False]
    assert ["consensus" in second, "ratios" in second, "accuracy" in second] == [False, False, True]


def test_a_row_that_only_another_metric_fills_is_left_out(make_record):
    layout = {"values": [GAP, "consensus"], "pivot": "nodes"}
    data = results_of(make_record, table=layout)
    run = data.runs[0]
    records = {**data.records, run.id: make_record(run.spec, objective_gap=1.0, consensus=0.0)}
    made = table_of(type(data).of(data.suite, records))
    assert [row[0] for row in made.rows] == ["A", "B", "ratio", "difference"]
    of_gap, of_consensus = made.latex_float().split(r"\end{table}")[:2]
    assert re.findall(r"^(ratio|difference) &", of_gap, re.MULTILINE) == ["ratio"]
    assert re.findall(r"^(ratio|difference) &", of_consensus, re.MULTILINE) == ["difference"]


def test_each_note_reaches_its_audience():
    notes = [
        Limit("One limit."),
        Note("Some advice.", Audience.AUTHOR),
        Note("Of the type.", Audience.PAGE | Audience.PAPER),
        Limit("Another limit."),
    ]
    table = pickle.loads(pickle.dumps(Table("t", "Title", ["m"], ["m"], [["x"]], notes)))
    assert captions(table) == ["Title. Of the type. One limit; another limit."]
    assert table.latex_float().startswith("% Some advice.\n")
    assert "% Some advice." in table.latex()
    assert "advice" not in table.markdown()
    assert "One limit. Another limit." in terminal_summary("T", [table], 80)


GOSSIPED = {"algorithm": {"name": "dsgd", "gossip_momentum": True}}


@pytest.mark.parametrize(
    ("label", "keys", "note"),
    [
        ("gossiped momentum", GOSSIPED, None),
        ("mine", GOSSIPED, "gossip momentum = True for mine, and gossip momentum = False for B"),
        (
            "no gossip momentum",
            GOSSIPED,
            "gossip momentum = True for no gossip momentum, and gossip momentum = False for B",
        ),
        ("no momentum", {"momentum": 0.0}, "momentum β = 0.9 for B"),
        ("momentum 0.5", {"momentum": 0.5}, "momentum β = 0.9 for B"),
        ("One-peer exponential", {"topology": "one_peer_exponential"}, "graph = ring for B"),
    ],
)
def test_a_note_leaves_out_what_the_labels_say(make_record, label, keys, note):
    plain = B | {"momentum": 0.9}
    methods = [plain | keys | {"label": label}, plain]
    table = table_of(results_of(make_record, methods, {"difference": [label, "B"]}))
    uses = [text for text in table.notes if text.startswith("We use")]
    assert uses == ([f"We use {note}."] if note else [])
