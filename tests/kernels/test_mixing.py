"""Tests of the sparse mixing matrix."""

import copy
import itertools
import math
import pickle
import warnings

import networkx as nx
import numpy as np
import pytest
import scipy.sparse
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from teleport_kernels import Mixing, block_diag, gossip_mix

FINITE = st.floats(allow_nan=False, allow_infinity=False)


@st.composite
def matrices(draw, min_size=0, max_size=7):
    """Draw square float64 matrices, about half of whose entries are zero."""
    n = draw(st.integers(min_size, max_size))
    return torch.from_numpy(draw(hnp.arrays("float64", (n, n), elements=st.just(0.0) | FINITE)))


def fields(m):
    return m.indptr, m.indices, m.weights


@settings(deadline=None, max_examples=50)
@given(matrices())
def test_a_matrix_has_its_entries_row_by_row_in_ascending_order(W):
    m = Mixing.from_dense(W)
    assert torch.equal(m.dense(), W)
    assert (m.n_rows, m.nnz) == (len(W), W.count_nonzero())
    assert torch.equal(torch.stack([m.rows, m.indices], 1), W.nonzero())
    assert torch.equal(m.degrees, (W != 0).sum(1))


@settings(deadline=None, max_examples=50)
@given(matrices(), st.randoms(use_true_random=False))
def test_entries_may_come_in_any_order(W, random):
    row, col = W.nonzero(as_tuple=True)
    order = list(range(len(row)))
    random.shuffle(order)
    shuffled = Mixing.from_edges(W.shape[0], row[order], col[order], W[row, col][order])
    for got, expected in zip(fields(shuffled), fields(Mixing.from_dense(W)), strict=True):
        assert torch.equal(got, expected)


@settings(deadline=None, max_examples=50)
@given(st.lists(matrices(max_size=4), min_size=1, max_size=4))
def test_block_diag_is_the_block_diagonal_of_the_dense_blocks(blocks):
    joined = block_diag([Mixing.from_dense(W) for W in blocks])
    # torch.block_diag counts an empty matrix as a 1 x 0 one
    expected = torch.block_diag(*[W for W in blocks if W.numel()]).double()
    if not expected.numel():
        expected = expected.reshape(0, 0)
    for got, whole in zip(fields(joined), fields(Mixing.from_dense(expected)), strict=True):
        assert torch.equal(got, whole)


@pytest.mark.parametrize("n", [0, 1, 2, 9])
def test_identity_is_the_unit_matrix(n):
    assert torch.equal(Mixing.identity(n).dense(), torch.eye(n, dtype=torch.float64))


def test_an_entry_named_with_weight_zero_stays_an_entry():
    zero = Mixing.from_edges(2, torch.tensor([1]), torch.tensor([0]), torch.tensor([0.0]))
    assert zero.nnz == 1
    assert torch.equal(zero.degrees, torch.tensor([0, 1]))


def test_to_the_same_device_returns_the_matrix_itself():
    m = Mixing.identity(3)
    assert m.to("cpu") is m


def test_to_moves_every_part():
    moved = Mixing.identity(3).to("meta")
    assert moved.device.type == "meta"
    assert {part.device.type for part in moved.tensors()} == {"meta"}
    assert moved.n_rows == moved.nnz == 3


@pytest.mark.parametrize(
    ("W", "runs"),
    [
        (torch.ones(4, 4), [0, 4]),
        (torch.eye(3), [0, 1, 2, 3]),
        (torch.zeros(3, 3), [0, 3]),
        (torch.zeros(0, 0), [0]),
        (torch.tensor([[1.0, 1, 0], [1, 1, 0], [0, 1, 1]]), [0, 2, 3]),
        (torch.tensor([[1.0, 1, 0], [1, 2, 0], [1, 2, 0]]), [0, 1, 3]),
        (torch.tensor([[0.0, 1, 0], [0, 0, 1], [0, 0, 0]]), [0, 1, 2, 3]),
    ],
)
def test_equal_neighbouring_rows_are_one_run(W, runs):
    one = Mixing.from_dense(W)
    assert one.runs.tolist() == runs
    if W.any():  # rows of two blocks never have the same entries, unless they have none
        twice = runs[:-1] + [len(W) + run for run in runs]
        assert block_diag([one, one]).runs.tolist() == twice


def closed(W, begin, end):
    """Tell whether all entries of the rows begin .. end - 1 are in the columns begin .. end - 1."""
    inside = torch.zeros(len(W), dtype=torch.bool)
    inside[begin:end] = True
    return not W[inside][:, ~inside].any() and not W[~inside][:, inside].any()


@settings(deadline=None, max_examples=100)
@given(st.lists(matrices(max_size=5), min_size=1, max_size=4), st.integers(0, 5))
def test_blocks_are_the_smallest_ranges_with_all_entries_of_their_rows(parts, cut):
    m = block_diag([Mixing.from_dense(W) for W in parts])
    W, n = m.dense() != 0, m.n_rows
    borders = [b for b in range(n + 1) if closed(W, 0, b)]
    assert m.blocks.tolist() == borders
    assert m.block_rows == max((b - a for a, b in itertools.pairwise(borders)), default=0)
    assert set(itertools.accumulate(map(len, parts), initial=0)) <= set(borders)
    again = Mixing.from_tensors(m.transposed())
    assert torch.equal(again.blocks, m.blocks)
    assert torch.equal(Mixing.from_dense(again.dense()).blocks, m.blocks)
    if n:  # rows and columns in another order, the same for both
        shifted = Mixing.from_dense(m.dense().roll((cut, cut), (0, 1)))
        assert shifted.blocks.tolist() == [
            b for b in range(n + 1) if closed(shifted.dense() != 0, 0, b)
        ]


@settings(deadline=None, max_examples=50)
@given(matrices())
def test_the_transposed_parts_equal_the_dense_transpose(W):
    parts = Mixing.from_dense(W).transposed()
    expected = Mixing.from_dense(W.T)
    again = Mixing.from_tensors(parts)
    assert torch.equal(again.dense(), W.T.double())
    assert torch.equal(again.indices, expected.indices)
    assert torch.equal(again.weights32, expected.weights32)


@settings(deadline=None, max_examples=100)
@given(matrices(min_size=1))
def test_a_table_has_the_distinct_rows_of_the_matrix(W):
    m = Mixing.from_dense(W)
    if (table := m.table()) is None:
        degrees = m.degrees[m.runs[:-1]]
        assert not m.nnz or len(degrees) * -(-degrees.max() // 2) * 2 > 1.5 * degrees.sum()
        return
    there = table.columns >= 0
    found = torch.zeros(len(table.columns), m.n_rows, dtype=torch.float64)
    row = torch.arange(len(found))[:, None].expand_as(there)
    found[row[there], table.columns[there].long()] = table.weights[there]
    assert torch.equal(found, m.dense()[m.runs[:-1]])
    assert not table.weights[~there].any(), "what is lacking adds nothing"
    assert table.columns.shape[1] % table.unroll == 0
    own = [m.indices[a:b].tolist() for a, b in itertools.pairwise(m.indptr[m.runs].tolist())]
    runs = [list(range(a, b)) for a, b in itertools.pairwise(m.runs.tolist())]
    first = [columns[: len(run)] for columns, run in zip(own, runs, strict=True)]
    assert table.closed == (first == runs and table.columns[there].numel() == m.n_rows)


W = np.array([[0.5, 0.25, 0.25], [0.0, 1.0, 0.0], [0.125, 0.0, 0.875]])
T = torch.from_numpy(W)
with warnings.catch_warnings():  # torch's, of its sparse tensors
    warnings.simplefilter("ignore")
    AS_THE_FIELD_HAS_THEM = {
        "array": W,
        "column by column": np.asfortranarray(W),
        "read only": np.broadcast_to(W[:, :, None], (3, 3, 2))[:, :, 0],
        "reversed twice": W[::-1].copy()[::-1],
        "big endian": W.astype(">f8"),
        "float32": W.astype(np.float32),
        "longdouble": W.astype(np.longdouble),
        "lists": W.tolist(),
        "np.matrix": np.asmatrix(W),
        "transposed view": T.T.contiguous().T,
        "negative view": torch._neg_view(-T),
        "torch COO": T.to_sparse(),
        "torch COO with parts": torch.sparse_coo_tensor(
            torch.tensor([[0, 0, 0, 0, 1, 2, 2], [0, 0, 1, 2, 1, 0, 2]]),
            torch.tensor([0.25, 0.25, 0.25, 0.25, 1, 0.125, 0.875]),
        ),
        "torch CSR": T.to_sparse_csr(),
        "torch CSC": T.to_sparse_csc(),
        "torch BSR": T.to_sparse_bsr((1, 1)),
        "torch hybrid": T.to_sparse(1),
        **{
            f"SciPy {form}": getattr(scipy.sparse.csr_array(W), f"to{form}")()
            for form in ("csr", "csc", "coo", "lil", "dok", "dia", "bsr")
        },
        "networkx's": nx.to_scipy_sparse_array(
            nx.from_numpy_array(W, create_using=nx.DiGraph), nodelist=range(3)
        ),
    }


@pytest.mark.filterwarnings("ignore:Sparse .* tensor support is in beta:UserWarning")
@pytest.mark.parametrize("name", AS_THE_FIELD_HAS_THEM)
def test_a_matrix_can_be_made_from_all_usual_types(name):
    m = Mixing.from_dense(AS_THE_FIELD_HAS_THEM[name])
    assert torch.equal(m.dense(), T)
    assert torch.equal(m.indices, Mixing.from_dense(T).indices)


@pytest.mark.parametrize("index", [np.int32, np.int64, np.uint8])
@pytest.mark.parametrize("weight", [np.float32, np.float64, np.float16])
def test_the_parts_of_scipy_s_matrix_are_converted(index, weight):
    csr = scipy.sparse.csr_array(W)
    parts = csr.indptr.astype(index), csr.indices.astype(index), csr.data.astype(weight)
    for some in (parts, [torch.from_numpy(part) for part in parts], [p.tolist() for p in parts]):
        m = Mixing(*some)
        assert [part.dtype for part in fields(m)] == [torch.int64, torch.int64, torch.float64]
        assert torch.equal(m.dense(), T)
        x = torch.randn(3, 5, dtype=torch.float64)
        assert torch.equal(gossip_mix(x, m), gossip_mix(x, Mixing.from_dense(T)))


BAD_PARTS = {  # test_gate.py changes parts in every other way
    "got 0 after 1 in row 0: use Mixing.from_edges": ([0, 2, 4], [1, 0, 0, 1], [1.0] * 4),
    "indptr must ascend from 0 to 2, the number of indices, got [1, 1, 2]": (
        [1, 1, 2],
        [0, 1],
        [1.0, 1],
    ),
    "each of 2 indices must have a weight, got 1": ([0, 1, 2], [0, 1], [1.0]),
    "indptr must be an array of numbers, got 'ab'": ("ab", [0], [1.0]),
    "weights must be an array of numbers, got [[1], [1, 2]]": ([0, 1], [0], [[1], [1, 2]]),
    "no derivative with respect to weights": ([0, 1], [0], torch.ones(1, requires_grad=True)),
}


@pytest.mark.parametrize("message", BAD_PARTS)
def test_invalid_parts_of_a_matrix_are_refused_by_name(message):
    with pytest.raises(ValueError) as error:  # noqa: PT011 - the message is compared below
        Mixing(*BAD_PARTS[message])
    assert message in str(error.value)


BAD = {
    "square, got shape (4,)": lambda: Mixing.from_dense(torch.ones(4)),
    "must be finite": lambda: Mixing.from_dense(torch.tensor([[1.0, -math.inf], [0, 1]])),
    "entry (2, 1) is given more than once": lambda: edges([0, 2, 1, 2], [0, 1, 1, 1]),
    "row -1 is out of range": lambda: edges([0, -1], [0, 0]),
    "column 3 is out of range, expected 0..2": lambda: edges([0, 0], [0, 3]),
    "must be vectors of one length": lambda: edges([0, 1], [0]),
    "at least one block": lambda: block_diag([]),
    "W must be an array of numbers, got Graph": lambda: Mixing.from_dense(nx.path_graph(2)),
    "W must be a sparse tensor, got a dense tensor: use": lambda: Mixing.from_sparse(T),
    "W must be a sparse array of SciPy, got ndarray: use": lambda: Mixing.from_scipy(W),
    "graph must be a graph of networkx, got 'ring'": lambda: Mixing.from_networkx("ring"),
    "a directed graph needs weights": lambda: Mixing.from_networkx(nx.DiGraph([(0, 1)])),
    'an edge has no attribute "w"': lambda: Mixing.from_networkx(nx.path_graph(2), "w"),
    "entry (0, 1) is given more than once": lambda: Mixing.from_networkx(
        nx.MultiDiGraph([(0, 1, {"w": 1.0}), (0, 1, {"w": 1.0})]), weight="w"
    ),
    "W must be an array of numbers, got [[1, 2], [3]]": lambda: Mixing.from_dense([[1, 2], [3]]),
    "square, got shape (2, 3)": lambda: Mixing.from_dense(scipy.sparse.eye_array(2, 3)),
    "mixing weights must be real": lambda: Mixing.from_dense(1j * W),
    "must have all its entries": lambda: Mixing.from_dense(np.ma.masked_equal(W, 0)),
    "W is on meta": lambda: Mixing.from_dense(T.to("meta")),
    "with respect to W": lambda: Mixing.from_dense(torch.nn.Parameter(T)),
    "W needs 72 bytes of its storage, which has 0": lambda: Mixing.from_dense(without_memory()),
    "must be an integer, got 2.5": lambda: Mixing.identity(2.5),
    "must be in 0..2147483648, got -1": lambda: Mixing.identity(-1),
    "row must be an array of numbers, got '0'": lambda: Mixing.from_edges(2, "0", "1", "1"),
    "all parts must be on one device": lambda: block_diag(
        [Mixing.identity(1), Mixing.identity(1).to("meta")]
    ),
    "block_diag needs a list of Mixings": lambda: block_diag(Mixing.identity(1)),
    "no device 'nowhere'": lambda: Mixing.identity(1).to("nowhere"),
    "no device None": lambda: Mixing.identity(1).to(None),
    "cannot go from meta to cpu": lambda: Mixing.identity(1).to("meta").to("cpu"),
}


def edges(row, col):
    return Mixing.from_edges(3, row, col, torch.ones(len(row)))


def without_memory():
    kept = T.clone()
    kept.untyped_storage().resize_(0)
    return kept


@pytest.mark.parametrize("message", BAD)
def test_values_that_are_not_a_matrix_are_refused(message):
    with pytest.raises(ValueError) as error:  # noqa: PT011 - the message is compared below
        BAD[message]()
    assert message in str(error.value)


@pytest.mark.parametrize("part", ["indptr", "indices", "weights", "weights32", "runs", "blocks"])
def test_a_matrix_that_was_changed_in_place_is_refused(part):
    for m in (Mixing.from_dense(T), copy.deepcopy(Mixing.from_dense(T))):
        getattr(m, part)[0] = 99
        for use in (
            lambda m=m: gossip_mix(torch.ones(3, 2), m),
            lambda m=m: block_diag([m]),
            lambda m=m: m.to("meta"),
        ):
            with pytest.raises(ValueError, match="changed in place: make a new Mixing"):
                use()


def test_a_matrix_copies_its_parts():
    parts = [part.clone() for part in fields(Mixing.from_dense(T))]
    m = Mixing(*parts)
    for part in parts:
        part.zero_()
    assert torch.equal(m.dense(), T)


def test_each_constructor_only_accepts_its_own_type():
    for m in (Mixing.from_sparse(T.to_sparse()), Mixing.from_scipy(scipy.sparse.csr_array(W))):
        assert torch.equal(m.dense(), T)


def test_an_undirected_graph_of_networkx_gets_metropolis_hastings_weights():
    graph = nx.Graph([("b", "a"), ("a", "c"), ("a", "a")])
    expected = torch.tensor([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3  # in the order b, a, c
    torch.testing.assert_close(Mixing.from_networkx(graph).dense(), expected.double())
    assert Mixing.from_networkx(nx.empty_graph(2)).dense().equal(torch.eye(2).double())


def test_the_edge_weights_of_a_networkx_graph_are_its_matrix():
    directed = nx.from_numpy_array(W, create_using=nx.DiGraph, edge_attr="w")
    assert torch.equal(Mixing.from_networkx(directed, "w").dense(), T)
    undirected = nx.Graph([(0, 1, {"w": 0.5}), (1, 1, {"w": 0.25})])
    found = Mixing.from_networkx(undirected, weight="w").dense()
    assert np.array_equal(found, nx.to_numpy_array(undirected, weight="w"))


def test_a_saved_matrix_loads_with_weights_only(tmp_path):
    m = block_diag([Mixing.from_dense(T), Mixing.identity(2)])
    torch.save({"mixing": m, "x": T}, tmp_path / "checkpoint.pt")
    again = torch.load(tmp_path / "checkpoint.pt", weights_only=True)["mixing"]
    assert all(torch.equal(a, b) for a, b in zip(again.tensors(), m.tensors(), strict=True))
    m.indices[0] = 2**40  # a file may say anything, and native code reads by these
    torch.save(m, tmp_path / "bad.pt")
    with pytest.raises(ValueError, match="column 1099511627776 is out of range"):
        torch.load(tmp_path / "bad.pt", weights_only=True)


def test_copies_and_pickles_equal_the_matrix():
    m = Mixing.from_dense(T)
    for again in (copy.copy(m), copy.deepcopy(m), pickle.loads(pickle.dumps(m))):
        assert torch.equal(again.dense(), T)
        assert torch.equal(gossip_mix(T, again), gossip_mix(T, m))
