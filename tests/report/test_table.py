"""Rendering of tables: every form shows texts unchanged."""

import csv
import io
import random
import re
import tomllib

import pytest
from pages import ONE_FIGURE, Page, rows_of, shown

from teleport_bench import Suite
from teleport_bench.core.metrics import COSTS, METRICS, NOT_EVALUATED
from teleport_bench.record.corrections import LATEST
from teleport_bench.report.build import CLAIMS, build, terminal_summary
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.results import Results
from teleport_bench.report.table import Table, markdown


@pytest.mark.parametrize("label", ["a|b", "50% & more_#1", "~x^2\\y", "_x_", "$5 and $6", "<b>"])
def test_a_label_with_special_characters_stays_one_cell(hand, label):
    def edit(source):
        source["method"][0]["label"] = label

    suite, records = hand(edit=edit)
    _, files = build(suite, records)
    rows = rows_of(files["tables/gap.md"].decode())
    assert {len(row) for row in rows} == {3}
    assert re.sub(r"\\([!-/:-@\[-`{-~])", r"\1", rows[2][0]) == label
    assert next(csv.reader(files["tables/gap.csv"].decode().splitlines()[1:]))[0] == label
    body = files["tables/gap.tex"].decode()
    (line,) = [x for x in body.splitlines() if "TELEPORTATION" not in x and r"\pm" in x][:1]
    cell = line.partition(" & ")[0] if label != "50% & more_#1" else line.rpartition(r"\& more")[0]
    assert not re.search(r"(?<!\\)[%#_&]", cell.replace("$", ""))
    assert len(re.findall(r"(?<!\\)&", line)) == 2


def test_a_frame_keeps_texts_as_texts_and_numbers_as_numbers():
    labels = ["None", "nan", "NA", "1", "true", "=a", "'=a", "'a'", ""]
    rows = [[label, i, i / 3] for i, label in enumerate(labels)]
    frame = Table("t", "", ["m", "n", "x"], ["m", "n", "x"], rows).to_frame()
    assert frame["m"].tolist()[:-1] == labels[:-1]
    assert frame["m"].isna().tolist()[-1]
    assert [frame[key].dtype.kind for key in ("n", "x")] == ["i", "f"]


def test_a_table_too_wide_for_a_terminal_has_a_part_for_each_metric():
    groups = [
        "",
        *["test accuracy, mean model"] * 2,
        *["test accuracy, mean over local models"] * 2,
    ]
    short = ["method", *["n = 8", "n = 32"] * 2]
    heads = [", ".join(filter(None, pair)) for pair in zip(groups, short, strict=True)]
    rows = [[name, *["0.912 ± 0.004"] * 4] for name in ("D-SGD", "TELEPORTATION, k=4")]
    table = Table("t", "", heads, heads, rows, short=short, groups=groups)
    parts = [part.splitlines() for part in table.terminal(80).split("\n\n")]
    assert [part[0] for part in parts] == [groups[1], groups[3]]
    assert all(part[1].replace(" ", "") == "methodn=8n=32" for part in parts)
    assert len(table.terminal(200).splitlines()) == 4
    above, below = re.findall(r"<tr>(.*?)</tr>", table.html(), re.DOTALL)[:2]
    assert re.findall(r'colspan="(\d)"[^>]*>([^<]*)', above) == [
        *(("2", groups[1]), ("2", groups[3])),
    ]
    assert above.startswith("<th></th>")
    assert [text.strip() for text in re.findall(r">([^<]*)</th>", below)] == short


@pytest.mark.parametrize(("n_results", "n_parts"), [(3, 1), (6, 3)])
def test_a_long_label_is_wrapped_so_that_a_table_stays_a_table(n_results, n_parts):
    long = "TELEPORTATION (gossiped momentum) minus best D-SGD"
    heads = ["graph", "method", *(f"n = {n}" for n in range(n_results))]
    rows = [["Base-2", name, *["−91.2 ± 10.4"] * n_results] for name in ("D-SGD", long)]
    parts = Table("t", "", heads, heads, rows, texts=(0, 1), blocks=1).terminal(80).split("\n\n")
    assert len(parts) == n_parts
    for part in parts:
        _, rule, first, second, rest = part.splitlines()
        assert len(rule) == len(first) == len(second) <= 80
        assert f"{second.partition('−')[0].strip()} {rest.strip()}" == long


WRITTEN = [
    "TELEPORTATION <k=4>",
    "**a** [x](y) <!-- x -->",
    "*a* _b_ __c__ ~~d~~ `e` $f$",
    "x_i, f(x) - f*",
    "&amp; &#42; &copy;",
    "a\\*b* \\",
    "![i](u) [a]: b",
    "</td></tr>",
    "a | b",
    "- 1",
    "# 2",
]


@pytest.mark.parametrize("text", WRITTEN)
def test_markdown_shows_a_text_unchanged(hand, text):
    def edit(source):
        source["method"][0]["label"] = text
        source["table"][0] |= {"caption": text, "assumed": text}

    suite, records = hand(edit=edit)
    _, files = build(suite, records)
    markdown = files["tables/gap.md"].decode()
    caption, *_ = markdown.splitlines()
    assert shown(caption.removeprefix("**").removesuffix("**")) == text
    assert shown(rows_of(markdown)[2][0]) == text
    assert shown(markdown.splitlines()[-1]) == f"Assumed: {text}"
    assert text in "".join(Page(files["index.html"].decode()).texts)


def test_the_program_s_own_texts_need_no_escapes():
    for text in ("f(x̄) − f*", "0.912 *", "~1.40", "+0.01 [0.00, 0.02]", "x_i", "> 3 (2 of 5 not)"):
        assert markdown(text) == text


def test_notes_and_captions_cannot_begin_other_elements_of_markdown():
    notes = ["- a", "* b", "+ c", "1. d", "2) e", "# f", "> g", "---", "===", "~~~", "1.5 h", "-1"]
    table = Table("t", "one\n\ntwo\n- three", ["a"], ["a"], [["x\n\ny"]], notes)
    first, *rest = table.markdown().splitlines()
    assert first == "**one two - three**"
    assert rows_of(table.markdown())[2] == ["x y"]
    assert [line.rstrip() for line in rest[-len(notes) :]] == [
        *("\\- a", "\\* b", "\\+ c", "1\\. d", "2\\) e", "\\# f", "\\> g"),
        *("\\---", "\\===", "~\\~\\~", "1.5 h", "-1"),
    ]


def test_a_csv_file_holds_no_formulas_and_all_numbers(hand):
    texts = ["=1+1", "@x", "+cmd|' /C calc'!A0", "-2+3+cmd|' /C calc'!A0", "\t=1", "'=1", "＝1"]
    kept = ["-0.5", "+0.012 [0.004, 0.020]", "-1/7 = -0.143", "-inf", "'a'", "a=b", "- a"[2:]]
    rows = [[text, -1.5, -3] for text in texts + kept]
    table = Table("t", "t", ["a", "b", "c"], ["a", "b", "c"], rows)
    _, *read = csv.reader(io.StringIO(table.csv()))
    assert [row[0] for row in read] == [*(f"'{text}" for text in texts), *kept]
    assert {tuple(row[1:]) for row in read} == {("-1.5", "-3")}

    def edit(source):
        source["method"][0]["label"] = "=1+1"
        source["figure"] = [ONE_FIGURE]

    _, files = build(*hand(edit=edit))
    for name in ("tables/gap.csv", "tables/details.csv", "figures/finals.csv"):
        assert "'=1+1" in files[name].decode()
        assert "\n=" not in files[name].decode()


@pytest.fixture
def every_metric(texts, make_record):
    """A suite with a table of every metric, and records that have them all."""
    source = tomllib.loads(texts["tiny"])
    source["table"] = [{"name": "gap", "values": ["objective_gap"], "caption": "A\nB ± C"}]
    suite = Suite.from_source("hand", source)
    metrics = [name for name in METRICS if name not in (*COSTS, *NOT_EVALUATED)]
    values = dict.fromkeys(metrics, 0.25)
    records = {r.spec.id: make_record(r.spec, **values) for r in suite.planned()}
    for record in records.values():  # or their made-up bytes would be counted again
        record.made.code["corrections"] = LATEST
    # by hand, since no single problem reports every metric
    spec = suite.spec.table[0].model_copy(update={"values": metrics, "pivot": None})
    return build_table(Results.of(suite, records), spec)


def test_latex_is_ascii_with_rules_and_as_many_columns_everywhere(every_metric):
    text = every_metric.latex()
    text.encode("ascii")
    tables = text.split(r"\begin{tabular}")[1:]
    assert len(tables) > 1, "so many columns need several tables"
    found = 0
    for table in tables:
        align, *lines = table.splitlines()
        assert re.fullmatch(r"\{@\{\}[lr]+@\{\}\}", align)
        for rule in (r"\toprule", r"\midrule", r"\bottomrule"):
            assert lines.count(rule) == 1
        rows = [line for line in lines if line.endswith(r"\\")]
        assert len(rows) >= 1 + 6
        for row in rows:
            assert len(re.findall(r"(?<!\\)&", row)) == align.count("l") + align.count("r") - 1
        found += table.count(r"$0.250 \pm 0.000$")
    assert found == 6 * 9  # the metrics with three decimals
    assert text.replace(r"\$", "").count("$") % 2 == 0


def test_everything_outside_a_latex_table_is_a_comment(every_metric):
    before, _, rest = every_metric.latex().partition(r"\begin{tabular}")
    after = rest.partition("\\end{tabular}\n")[2]
    *above, setup = before.splitlines()
    assert re.fullmatch(r"\{\\fontsize.*%", setup)
    for line in [*above, *after.rpartition("\\end{tabular}}\n")[2].splitlines()]:
        assert line.startswith("%"), line


def test_tags_are_below_their_item_in_every_form(hand):
    tags = {"paper": "Fig. 2", "derived": "r₀", "assumed": "the <target>, 5 %"}

    def edit(source):
        source["table"][0] |= tags
        source["figure"] = [ONE_FIGURE | tags]

    _, files = build(*hand(edit=edit))
    assert r"Assumed: the \<target>, 5 %" in files["tables/gap.md"].decode()
    assert "% Paper: Fig. 2\n" in files["tables/gap.tex"].decode()
    page = files["index.html"].decode()
    for tag in tags:
        assert page.count(f'<p class="tag {tag}"><b>{tag}</b>') == 2
    assert "the &lt;target&gt;, 5 %</p>" in page
    assert "Fig. 2" not in files["tables/details.md"].decode()


CHARACTERS = "ζ² σ² α β η τ ≥ ≤ > < × ± x̄ ‖∇f‖² − – … ∞ → % _ & # $ { } ~ ^ \\ [a] *b*"


def tokens(text):
    """Return the tokens that TeX reads, (control sequence or character, in math mode); fail if TeX
    would."""
    found, math, depth, i = [], False, 0, 0
    while i < len(text):
        if match := re.match(r"\\([a-zA-Z]+|.|\n)", text[i:]):
            found.append((match[0], math))
            i += len(match[0])
            continue
        c = text[i]
        i += 1
        if c == "%":
            i = text.find("\n", i) + 1 or len(text)
        elif c == "$":
            math = not math
        else:
            depth += (c == "{") - (c == "}")
            assert depth >= 0, "a brace is closed that was not opened"
            assert math or c not in "^_#", f"{c!r} outside of math"
            found.append((c, math))
    assert not math, "math is not closed"
    assert depth == 0, "a brace is not closed"
    return found


def test_tex_can_read_every_character_in_use(zetas):
    labels = [CHARACTERS, "[optional]", "*star", "50% of D_1 & #2"]

    def edit(source):
        source["method"] = [
            {"algorithm": "dsgd", "label": label.replace("{", "{{").replace("}", "}}"), "lr": lr}
            for label, lr in zip(labels, (0.1, 0.2, 0.3, 0.4), strict=True)
        ]
        table = {"name": "t", "values": ["objective_gap", "consensus"], "pivot": "problem.zeta2"}
        table |= {"where": {"nodes": 4, "problem.sigma2": 1.0}, "caption": CHARACTERS}
        source["table"] = [table | {"assumed": CHARACTERS}]
        source["scale_note"] = CHARACTERS

    text = build(*zetas(edit))[1]["tables/t.tex"].decode()
    text.encode("ascii")
    found = tokens(text)
    math = {token for token, inside in found if inside and token.startswith("\\")}
    assert {r"\zeta", r"\times", r"\pm", r"\nabla", r"\bar", r"\ge", r"\to"} <= math
    known = {"begin", "end", "toprule", "midrule", "bottomrule", "textasciitilde"}
    known |= {"textbackslash", "textasciicircum", "ensuremath", "dots", "\\", "&", "%", "_", "#"}
    known |= {"$", "{", "}", "^", "fontsize", "selectfont", "setlength", "tabcolsep"}
    known |= {"addlinespace", "cmidrule", "multicolumn", "relpenalty", "binoppenalty"}
    known |= {"parbox", "raggedright", "raggedleft", "centering", "strut", "allowbreak"}
    known |= {"medmuskip", "relax", "par", "medskip", "noindent"}
    assert {t[1:] for t, inside in found if not inside and t.startswith("\\")} <= known
    body = "".join(token for token, _ in found).split(r"\midrule")[1].split(r"\bottomrule")[0]
    rows = body.split(r"\\")[:-1]
    assert len(rows) >= 4
    for row in rows:  # `\\` takes what follows in brackets, or a star, as an option
        assert not row.strip().startswith(("[", "*"))
        assert len(re.findall(r"(?<!\\)&", row)) == 2


@pytest.mark.parametrize("seed", range(20))
def test_an_answer_has_the_whole_table_and_begins_with_the_title(seed):
    draw = random.Random(seed)
    columns = [f"column {i}" for i in range(draw.randint(1, 12))]
    rows = [
        [f"method {r}", *("0.912 ± 0.004" for _ in columns[1:])] for r in range(draw.randint(0, 40))
    ]
    tables = [
        Table("first", "A caption of some words. " * draw.randint(1, 5), columns, columns, rows)
    ]
    verdict = draw.choice(["holds in 3 of 12, 9 open", "open in 11 of 12, 1 not tested; not sure"])
    claims = [
        [f"claim-{i}", "It is better (gap).", "paper", verdict, 12, "n = 8"]
        for i in range(draw.randint(0, 20))
    ]
    if claims:
        tables.append(Table(CLAIMS, "Claims", ["c"] * 6, ["c"] * 6, claims, texts=range(6)))
    lines = terminal_summary("A title", tables, 80)
    assert lines[0] == "A title"
    assert max(map(len, lines)) <= 80
    if claims:
        assert f"{verdict.capitalize()}: It is better (gap)." in lines
        assert not any("claim-0" in line for line in lines)
    assert "".join(lines).count("0.912 ± 0.004") == len(rows) * (len(columns) - 1)
