"""Bounds, best k and spectral gaps against closed forms, brute force and derived exponents."""

from __future__ import annotations

import functools
import math
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench import Suite
from teleport_bench.analysis import theory
from teleport_bench.analysis.theory import best_k, dsgd_bound, teleportation_bound
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.record import Record
from teleport_bench.report.build import build as build_suite
from teleport_bench.report.items import rates as report
from teleport_bench.report.table import Table
from teleport_bench.spec.theory import Constants, TheorySpec

pytestmark = pytest.mark.usefixtures("undrawn")

positive = st.floats(0.01, 100)
constants = st.builds(
    Constants, L=positive, r0=positive, sigma2=st.floats(0, 10), zeta2=st.floats(0, 10)
)
gaps = st.floats(1e-3, 1)
rounds = st.integers(1, 10**6)


# one has to be given, one searches for its probabilities, and one may contract over a round or two,
# which depends on how often it is asked for: its columns do not sum to 1
@pytest.mark.parametrize(
    "name", sorted({*TOPOLOGIES.names()} - {"graph", "matcha", "random_digraph"})
)
def test_tau_and_p_follow_from_the_matrices(name: str) -> None:
    for n, found in theory.consensus(name, [1, 2, 5, 8, 12, 16]).items():
        # called by its name, equi_dyn has graphs that come again, as ever
        graph = tb.topology(name, n, **({"period": None} if name == "equi_dyn" else {}))
        assert found.tau == graph.consensus().tau, n
        assert found.p == pytest.approx(graph.consensus().p, abs=1e-9), n
        if graph.period == 1:
            assert found == (1, pytest.approx(graph.spectral_gap(), abs=1e-9)), n


def test_fourier_gaps_only_exist_for_shift_invariant_graphs() -> None:
    for name in ("ring", "torus", "exponential", "one_peer_exponential", "complete"):
        assert theory.consensus_by_fourier(tb.topology(name, 12).mixings) is not None
    for name in ("star", "random_regular"):
        assert theory.consensus_by_fourier(tb.topology(name, 12).mixings) is None


@pytest.mark.parametrize(
    ("name", "sizes"),
    [
        ("base", [3, 5, 6, 8, 20, 25, 128]),
        ("simple_base", [5, 24]),
        ("hyper_hypercube", [4, 64]),
        ("one_peer_exponential", [4, 8, 64]),
    ],
)
def test_exact_consensus_after_tau_rounds_has_one_gap_for_all_tau_rounds(
    name: str, sizes: list[int]
) -> None:
    """It is not p = 1 per round, as for the complete graph."""
    for n in sizes:
        tau = tb.topology(name, n).period
        assert theory.consensus(name, [n])[n] == (tau, pytest.approx(1, abs=1e-9))
        assert theory.consensus(name, [n])[n].rate == pytest.approx(1 / tau)
        # both bounds by hand, D = V / 2 = 1: a heterogeneity that stays has tau^2 / p^2
        T, k = 1000, n
        third = (tau + tau**2) * (1 - 1 / tau) / T**2
        assert dsgd_bound(1, n, T, tau=tau) == pytest.approx(
            (1 / (n * T)) ** 0.5 + third ** (1 / 3) + tau / T
        )
        redrawn = (1 / (k * T)) ** 0.5 + (2 * (tau - 1) / T**2) ** (1 / 3) + tau / T
        assert teleportation_bound(1, k, n, T, tau=tau) == pytest.approx(redrawn)
        assert best_k(name, n, T, among=[n]).bound == pytest.approx(redrawn)


@settings(deadline=None, max_examples=15)
@given(gaps, st.integers(1, 50), st.integers(1, 1000), rounds, constants)
def test_bounds_only_depend_on_p_over_tau(p: float, tau: int, n: int, T: int, c: Constants) -> None:
    assert dsgd_bound(p, n, T, c, tau) == pytest.approx(dsgd_bound(p / tau, n, T, c))
    one, other = (teleportation_bound(q, n, n, T, c, t) for q, t in ((p, tau), (p / tau, 1)))
    assert one == pytest.approx(other)


def test_the_window_has_the_largest_contraction_per_round() -> None:
    ring, pairs = (tb.topology("ring", 6).matrix(), torch.block_diag(*[torch.ones(2, 2) / 2] * 3))
    other = pairs.roll((1, 1), (0, 1))
    eye = torch.eye(6)

    def gap(*matrices: torch.Tensor) -> float:
        product = functools.reduce(lambda P, W: W.double() @ P, matrices, eye.double())
        return 1 - float(torch.linalg.matrix_norm(product - 1 / 6, ord=2)) ** 2

    def consensus(matrices: list[torch.Tensor]) -> tuple[int, float]:
        return tb.Topology([tk.Mixing.from_dense(W) for W in matrices]).consensus()

    assert consensus([ring] * 4) == (1, pytest.approx(gap(ring)))
    assert consensus([pairs, other]) == (2, pytest.approx(gap(pairs, other)))
    # windows are those that begin at multiples of tau: (W, I) and (W, I), never (I, W) of a tau = 1
    assert consensus([ring, eye, ring, eye]) == (2, pytest.approx(gap(ring)))
    assert consensus([eye, eye]) == (2, 0)
    # a directed graph that is not normal: no contraction in one round, but in two
    late = torch.tensor([[0.5, 0.5, 0, 0], [0.5, 0.5, 0, 0], [0, 0, 0.5, 0.5], [0, 0, 0.5, 0.5]])
    late = late[[0, 2, 1, 3]]
    assert gap2(late) == pytest.approx(0)
    assert consensus([late]) == (2, pytest.approx(1))


def gap2(W: torch.Tensor) -> float:
    return 1 - float(torch.linalg.matrix_norm(W.double() - 1 / len(W), ord=2)) ** 2


def test_sizes_without_a_graph_are_omitted() -> None:
    cubic = {"name": "random_regular", "degree": 3}
    assert list(theory.consensus(cubic, [6, 7, 8, 9])) == [6, 8]
    assert best_k(cubic, 64, 1e9, among=range(7, 12)).k in (8, 10)
    with pytest.raises(tb.UserError, match="does not exist for any"):
        best_k(cubic, 9, 100, among=[7, 9])


@settings(deadline=None, max_examples=15)
@given(gaps, st.integers(1, 1000), rounds, constants)
def test_with_all_nodes_active_heterogeneity_is_only_in_the_second_term(
    p: float, n: int, T: int, c: Constants
) -> None:
    D, V = c.L * c.r0, c.sigma2 + c.zeta2
    rest = (D**2 * V * (1 - p) / (p * T**2)) ** (1 / 3) + D / (p * T)
    expected = math.sqrt(D * c.sigma2 / (n * T)) + rest
    assert teleportation_bound(p, n, n, T, c) == pytest.approx(expected)
    one = math.sqrt(D * (V if n > 1 else c.sigma2) / T) + rest  # n = 1: nothing to sample
    assert teleportation_bound(p, 1, n, T, c) == pytest.approx(one)
    assert teleportation_bound(p, 1, math.inf, T, c) == pytest.approx(math.sqrt(D * V / T) + rest)


@settings(deadline=None, max_examples=15)
@given(st.integers(1, 1000), rounds, constants)
def test_both_methods_have_the_same_bound_on_the_complete_graph(
    n: int, T: int, c: Constants
) -> None:
    assert teleportation_bound(1, n, n, T, c) == pytest.approx(dsgd_bound(1, n, T, c))
    assert best_k("complete", n, T, c, [1, n]).bound <= teleportation_bound(1, 1, n, T, c)


def test_the_bounds_are_proposition_1_and_theorem_1() -> None:
    c = Constants(L=2.0, r0=3.0, sigma2=5.0, zeta2=7.0)
    p, k, n, T = 0.25, 4, 16, 100
    middle = (2**2 * 3**2 * (p * 5 + 7) * (1 - p) / (T**2 * p**2)) ** (1 / 3)
    expected = math.sqrt(2 * 3 * 5 / (n * T)) + middle + 2 * 3 / (T * p)
    assert dsgd_bound(p, n, T, c) == pytest.approx(expected)
    first = math.sqrt(2 * 3 * (5 + (1 - (k - 1) / (n - 1)) * 7) / (k * T))
    middle = (2**2 * 3**2 * (5 + 7) * (1 - p) / (T**2 * p)) ** (1 / 3)
    assert teleportation_bound(p, k, n, T, c) == pytest.approx(first + middle + 2 * 3 / (T * p))


@pytest.mark.parametrize(
    ("name", "n", "a", "k"),
    [
        *[("ring", 100, 3**7, 3), ("ring", 100, 3**7 + 1, 4), ("ring", 2, 3**7, 2)],
        *[("exponential", 100, 1000, 10), ("exponential", 100, 1001, 11)],
        *[("exponential", 8, 1000, 8), ("exponential", 8, 0.5, 1), ("ring", 8, 0, 1)],
    ],
)
def test_the_k_of_theorem_2(name: str, n: int, a: float, k: int) -> None:
    """a = T (sigma2 + zeta2) / (L r0)."""
    assert theory.theorem_2_k(name, n, 4, Constants(L=2.0, r0=2.0, sigma2=a, zeta2=0.0)) == k


def test_a_graph_without_consensus_has_no_bound() -> None:
    assert dsgd_bound(0, 4, 10) == math.inf
    assert teleportation_bound([0, 1], 2, 4, 10)[0] == math.inf


@settings(deadline=None, max_examples=15)
@given(
    st.sampled_from(["ring", "torus", "exponential", "complete"]),
    st.integers(1, 24),
    st.sampled_from([1, 30, 1000, 10**6]),
    constants,
)
def test_the_best_k_equals_brute_force(name: str, n: int, T: int, c: Constants) -> None:
    def bound(k: int) -> float:
        return float(teleportation_bound(tb.topology(name, k).spectral_gap(), k, n, T, c))

    every = best_k(name, n, T, c, range(1, n + 1))
    assert every.bound == pytest.approx(min(map(bound, range(1, n + 1))))
    assert bound(every.k) == pytest.approx(every.bound)
    search = best_k(name, n, T, c)
    assert search.k in theory.powers_of_two(n)
    assert search.bound == pytest.approx(min(map(bound, theory.powers_of_two(n))))
    assert search.bound >= every.bound


@pytest.mark.parametrize(
    ("name", "bound", "k"), [("ring", -4 / 7, 1 / 7), ("torus", -3 / 5, 1 / 5)]
)
def test_exponents_equal_those_of_the_minimised_bound(name: str, bound: float, k: float) -> None:
    found = theory.exponents(name)
    assert found.bound == pytest.approx(bound, abs=2e-4)
    assert found.best_k == pytest.approx(k, abs=2e-4)
    rate = theory.SCALINGS[name]
    assert (float(rate.bound), float(rate.best_k or 0)) == pytest.approx((bound, k))


def test_exponents_of_the_exponential_graph_converge_slowly() -> None:
    near, far = (theory.exponents("exponential", (d, d + 20)) for d in (10, 60))
    assert near.best_k is not None
    assert far.best_k is not None
    assert abs(far.best_k - 1 / 3) < abs(near.best_k - 1 / 3) < 0.05
    assert abs(far.bound + 2 / 3) < abs(near.bound + 2 / 3) < 0.02


def test_if_p_is_one_all_nodes_should_be_active() -> None:
    assert theory.exponents("complete") == (None, pytest.approx(-1, abs=1e-3))
    assert theory.SCALINGS["complete"].best_k is None
    assert best_k("complete", 64, 10).k == 64


@pytest.mark.parametrize("name", ["ring", "torus", "exponential", "base"])
def test_gaps_of_large_graphs_follow_the_stated_rates(name: str) -> None:
    k = np.array([128, 512] if name == "base" else [256, 1024])
    true = [theory.consensus(name, [n])[n].rate for n in k.tolist()]
    assert theory.SCALINGS[name].gap(k.astype(float)) == pytest.approx(true, rel=0.05)


SUPERSCRIPTS = str.maketrans({"²": "**2", "³": "**3", "⁴": "**4", "⁵": "**5"})


def value(formula: str, **symbols: float) -> float:
    """Return the value of a cell in the table of rates, as printed."""
    text = formula.translate(SUPERSCRIPTS).replace("^", "**").replace("√", "sqrt")
    text = re.sub(r"log ([nk])", r"log(\1)", text).translate(str.maketrans("{}", "()"))
    text = re.sub(r"(?<=[\dDVTnkσζ)])\s*(?=[DVTnkσζ(])", "*", text.replace("min", "MIN"))
    names = {"sqrt": math.sqrt, "log": math.log2, "max": max, "MIN": min, **symbols}
    return float(eval(text, names))


@pytest.mark.parametrize("name", theory.SCALINGS)
@settings(deadline=None, max_examples=15)
@given(
    st.integers(0, 9),
    st.floats(0, 12),
    st.builds(Constants, L=positive, r0=positive, sigma2=st.floats(0, 10), zeta2=st.floats(0, 10))
    | st.just(Constants(sigma2=0, zeta2=0)),
)
def test_the_smallest_bound_equals_the_table_up_to_a_constant(
    name: str, doublings: int, decades: float, c: Constants
) -> None:
    """The text of the table is evaluated, also for so little noise that one node is best."""
    n, T, V = 2**doublings, 10**decades, c.sigma2 + c.zeta2
    _, dsgd, k, teleportation = report.FORMULAS[name]
    symbols = {"n": n, "T": T, "D": c.L * c.r0, "V": V, "σ": c.sigma2**0.5, "ζ": c.zeta2**0.5}
    one = theory.consensus(name, [n])[n]
    # a ring's tau / p is 3 n^2 / (8 pi^2)
    of_dsgd = dsgd_bound(one.p, n, T, c, one.tau) / value(dsgd, **symbols)
    assert of_dsgd < 8
    if one.rate < 0.99 or name == "complete":  # the smallest graphs are complete, and lack a term
        assert of_dsgd > 0.03
    best, at = best_k(name, n, T, c), value(k, **symbols)
    assert 1 <= at <= n
    ratio = best.bound / value(teleportation, **symbols, k=at)
    assert ratio < 4
    is_complete = theory.consensus(name, [best.k])[best.k].rate > 0.99
    if best.k < n and not is_complete:  # with all nodes active less noise is left than V
        assert ratio > 0.15


SMALL = TheorySpec(nodes=[16, 4], rounds=[1000, 10])
Built = tuple[list[Table], dict[str, bytes]]


@pytest.fixture(scope="module")
def built() -> Built:
    return report.build(SMALL)


def test_settings_are_sorted_without_duplicates() -> None:
    assert SMALL.nodes == [4, 16]
    assert TheorySpec(rounds=[7, 5, 7]).rounds == [5, 7]


def test_tables_have_the_values_of_the_functions(built: Built) -> None:
    tables, files = built
    named = {table.name: table for table in tables}
    assert list(named) == ["rates", "exponents", "spectral-gaps", "best-k", "theorem-2"]
    figures = {f"figures/best-k.{form}" for form in ("svg", "png", "pdf")}
    paths = {f"tables/{name}.{form}" for name in named for form in ("md", "csv", "tex")}
    assert set(files) == paths | figures
    for name in ("rates", "exponents", "best-k"):
        assert "Proposition 1 and Theorem 1 of Takezawa and Stich" in named[name].markdown()
    assert named["theorem-2"].rows[3] == ["exponential", 16, 3, 13]  # the cube roots of 20, 2,000
    rows = {(row[0], row[1]): row for row in named["best-k"].rows}
    assert len(rows) == 4 * 2
    best = best_k("ring", 16, 1000)
    assert rows["ring", 16][5:7] == [best.k, f"{best.bound:.3g}"]
    gap = tb.topology("ring", 16).spectral_gap()
    assert rows["ring", 16][7] == f"{dsgd_bound(gap, 16, 1000):.3g}"
    (ring,) = (row for row in named["spectral-gaps"].rows if row[0] == "ring")
    assert ring == ["ring", "1", "0.8889", "0.3524", "0.09892"]
    assert named["exponents"].rows[0] == ["ring", "-4/7 = -0.571", -0.571, "1/7 = 0.143", 0.143]


def test_formulas_are_typeset_in_latex_and_plain_text_elsewhere(built: Built) -> None:
    (rates, *_), files = built
    tex = files["tables/rates.tex"].decode()
    assert r"$\max\{1, \min\{n, (VT/D)^{1/7}, (VT/D)^{1/5}\}\}$" in tex
    body = tex.partition("midrule")[2].partition("bottomrule")[0]
    assert body.isascii()
    assert "max{1, min{n, (VT/D)^(1/7), (VT/D)^(1/5)}}" in rates.markdown()
    assert files["tables/rates.csv"].decode().count("\n") == 5


def test_a_graph_without_a_closed_form_has_gaps_and_a_best_k() -> None:
    cubic = {"name": "random_regular", "degree": 4}
    tables, _ = report.build(TheorySpec(topologies=[cubic], nodes=[8], rounds=[10, 100]))
    assert [table.name for table in tables] == ["spectral-gaps", "best-k"]
    assert all(row[0] == "random_regular, degree = 4" for table in tables for row in table.rows)


def test_the_command_prints_tables_and_writes_them(
    tmp_path: Path, bench: Callable[..., Any]
) -> None:
    options = ["--nodes", "4", "--rounds", "10,100", "--zeta2", "0.5", "--out", tmp_path]
    done = bench("theory", *options, "--topology", "ring", "star")
    assert done.code == 0, done.err
    _, files = report.build(
        TheorySpec(nodes=[4], rounds=[10, 100], zeta2=0.5, topologies=["ring", "star"])
    )
    place = tmp_path / "theory"
    written = {p.relative_to(place).as_posix() for p in place.rglob("[!.]*") if p.is_file()}
    assert written == set(files)
    for name, content in files.items():
        assert (place / name).read_bytes() == content, name
    for words in ("Rates of D-SGD", "Exponents of T", "Spectral gap", "Best k", "ζ² = 0.5"):
        assert words in done.out
    assert done.out.rstrip().endswith(str(place))


MEASURING = """
title = "Best k"
[run]
topology = "ring"
lr = 0.1
problem = { name = "quadratic", dim = 5 }
nodes = 8
[grid]
rounds = [5, 10]
seed = [0, 1]
[[method]]
algorithm = "teleportation"
grid = { active = [1, 2, 4] }
[[method]]
algorithm = "dsgd"
[theory]
nodes = [8]
rounds = [5, 10]
topologies = ["ring"]
measured = "objective_gap"
"""


def test_a_suite_shows_the_measured_best_k_next_to_the_derived_one(
    make_record: Callable[..., Record],
) -> None:
    suite = Suite.from_source("best", tomllib.loads(MEASURING))
    gaps = {(5, 1): 3.0, (5, 2): 1.0, (5, 4): 2.0, (10, 1): 2.0, (10, 2): 2.5, (10, 4): 0.5}
    records = {}
    for run in suite.reported():
        # D-SGD is better than all, and is no k of TELEPORTATION
        gap = gaps.get((run.spec.rounds, run.spec.n_active), 0.0) + run.spec.seed
        records[run.spec.id] = make_record(run.spec, objective_gap=gap)
    tables, files = build_suite(suite, records)
    (table,) = [t for t in tables if t.name == "best-k-measured"]
    best = {T: theory.best_k("ring", 8, T).k for T in (5, 10)}
    assert table.rows == [
        ["ring", 8, 5, 2, "1.5", best[5]],
        ["ring", 8, 10, 4, "1", best[10]],
    ]
    assert {"figures/best-k.svg", "tables/rates.tex", "tables/best-k-measured.csv"} <= set(files)
    assert "The best number of active nodes, measured and by" in files["index.html"].decode()
    again = build_suite(suite, records)[1]
    assert again == files


def test_a_suite_with_only_theory_needs_no_runs(
    write: Callable[..., Path], run: Callable[..., Any], tmp_path: Path
) -> None:
    text = 'title = "Rates"\n[theory]\nnodes = [4, 8]\nrounds = [10, 100]\n'
    done = run(write(text, "rates"))
    assert done.code == 0, done.err
    assert "Rates of D-SGD and TELEPORTATION" in done.out
    page = (tmp_path / "out/rates/index.html").read_text()
    assert "figures/best-k.svg" in page
    results = tb.load_results(tmp_path / "out/rates")
    assert results.runs.empty
    assert results.tuning.empty
    assert "0 runs" in repr(results)
    assert "rates" in results.tables
    with pytest.raises(UserError, match="add at least one"):
        Suite.from_source("nothing", {"title": "nothing"})
