"""What the mixing kernels compute, in the best forms of plain torch that we know.

A rival gets what the kernels get: its matrix in any layout, and its result and all temporaries
allocated in advance. `embedding_bag` alone allocates, since it has no `out=`. A rival may also do
what the kernels may not: overwrite x, leave its result elsewhere, and round in any order.

Each is given as a function that prepares it, since not every machine can run every rival.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from teleport_kernels import Mixing
from teleport_kernels.catalog import Operands

Call = Callable[[Tensor], Any]
"""Takes the memory for the result, and returns the result."""
Rivals = dict[str, Callable[[], Call]]

COMPILED = "compiled"
COLUMNS = 1024
"""Of a block, if a dense product is made block by block."""
MOST_NEIGHBOURS = 32
"""With more, a term for each neighbour is not compiled."""
MOST_PRODUCTS = 4e9
"""A dense product of more multiplications is not tried: it would take seconds, and lose."""


class NotApplicableError(Exception):
    """A rival is not tried, since it could only lose in this case."""


def gossip(i: Operands) -> Rivals:
    """Return the rivals of `gossip_mix`."""
    return products(i.mixing, i.x) | {COMPILED: lambda: compiled_gossip(i)}


def differences(i: Operands) -> Rivals:
    """Return the rivals of `gossip_mix` with `differences=True`, on the complete graph."""
    mean = torch.empty_like(i.x[:1])

    def subtract(out: Tensor) -> Tensor:
        return torch.sub(torch.mean(i.x, 0, keepdim=True, out=mean), i.x, out=out)

    return {"mean, sub": lambda: subtract}


def teleport(i: Operands) -> Rivals:
    """Return the rivals of `teleport_mix`."""
    m = i.mixing
    chosen, mixed = (torch.empty_like(i.x[: m.n_rows]) for _ in range(2))

    def from_x(last: str) -> Call:
        mix, scatter = bag(m, i.x, i.source), SCATTERS[last](i)
        return lambda out: scatter(out, mix(mixed))

    def compiled() -> Call:
        average = neighbours(m)
        program = tuned(lambda x, a, b, out: out.index_put_((b,), average(lambda f: f(x[a]))), i.x)
        return lambda out: program(i.x, i.source, i.target, out)

    rivals = on_chosen_rows(products(m, chosen), i, chosen, mixed)
    rivals |= {f"embedding_bag, {last}": functools.partial(from_x, last) for last in SCATTERS}
    return rivals | {COMPILED: compiled}


def fused_sgd(i: Operands, *lists: Sequence[Tensor]) -> None:
    """Step parameters, gradients and momenta as SGD(fused=True) does, without its Python."""
    torch._fused_sgd_(
        *lists,
        weight_decay=0.0,
        momentum=i.beta,
        lr=i.lr,
        dampening=0.0,
        nesterov=False,
        maximize=False,
        is_first_step=False,
    )


def step_alone(i: Operands) -> Callable[[], None]:
    """Return the fused SGD step of all rows in place, without a gossip."""
    return functools.partial(fused_sgd, i, [i.x], [i.grad], [i.momentum])


def step(i: Operands) -> Rivals:
    """Return the rivals of `sgd_mix` with momentum."""

    def added() -> None:
        torch.add(i.grad, i.momentum, alpha=i.beta, out=i.momentum)
        i.x.add_(i.momentum, alpha=-i.lr)

    def after(update: Callable[[], None], prepare: Callable[[], Call]) -> Call:
        mix = prepare()
        return lambda out: update() or mix(out)

    def compiled() -> Call:
        average, new_momentum = neighbours(i.mixing), torch.empty_like(i.momentum)

        def whole(x: Tensor, grad: Tensor, momentum: Tensor, new: Tensor, out: Tensor) -> Tensor:
            new.copy_(i.beta * momentum + grad)  # with a second buffer, it needs no temporary
            return out.copy_(average(lambda f: f(x) - i.lr * (i.beta * f(momentum) + f(grad))))

        program = tuned(whole, i.x)
        return lambda out: program(i.x, i.grad, i.momentum, new_momentum, out)

    rivals: Rivals = {
        f"{first}, {name}": functools.partial(after, update, prepare)
        for first, update in (("fused SGD", step_alone(i)), ("add, add", added))
        for name, prepare in gossip(i).items()
    }
    return rivals | {COMPILED: compiled}


def step_and_teleport(i: Operands) -> Rivals:
    """Return the rivals of `sgd_mix` with momentum, `source` and `target`, whose `out` is x."""
    m = i.mixing
    chosen, mixed = torch.empty_like(i.grad), torch.empty_like(i.grad)

    def at_source() -> Call:
        mix = bag(m, i.x, i.source)

        def call(out: Tensor) -> Tensor:
            torch.add(i.grad, i.momentum, alpha=i.beta, out=i.momentum)
            i.x.index_add_(0, i.source, i.momentum, alpha=-i.lr)
            return out.index_copy_(0, i.target, mix(mixed))

        return call

    def on_views() -> Call:
        mix, scatter = bag(m, i.x, i.source), copy_rows(i)
        models, grads, momenta = (each.unbind() for each in (i.x, i.grad, i.momentum))

        def call(out: Tensor) -> Tensor:
            fused_sgd(i, [models[node] for node in i.source.tolist()], grads, momenta)
            return scatter(out, mix(mixed))

        return call

    def compiled() -> Call:
        average = neighbours(m)

        def whole(
            x: Tensor, grad: Tensor, momentum: Tensor, a: Tensor, b: Tensor, y: Tensor
        ) -> None:
            momentum.copy_(i.beta * momentum + grad)
            y.copy_(x[a] - i.lr * momentum)
            x.index_put_((b,), average(lambda f: f(y)))

        program = tuned(whole, i.x)
        return lambda out: program(i.x, i.grad, i.momentum, i.source, i.target, chosen) or out

    rivals = on_chosen_rows(step(i._replace(x=chosen)), i, chosen, mixed)
    rivals["fused SGD on views, embedding_bag, copies of rows"] = on_views
    return rivals | {"add, index_add, embedding_bag, index_copy": at_source, COMPILED: compiled}


def index_copy(i: Operands) -> Callable[[Tensor, Tensor], Tensor]:
    """Return a function that writes k rows to the targets in `out`."""
    return lambda out, rows: out.index_copy_(0, i.target, rows)


def copy_rows(i: Operands) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the same by a copy for each row, since `index_copy` moves one value at a time."""
    if i.x.is_cuda or i.x.shape[1] < COLUMNS:
        raise NotApplicableError("it would wait for the device, or spend its time in Python")
    models = i.out.unbind()

    def scatter(out: Tensor, rows: Tensor) -> Tensor:
        torch._foreach_copy_([models[node] for node in i.target.tolist()], rows.unbind())
        return out

    return scatter


SCATTERS = {"index_copy": index_copy, "copies of rows": copy_rows}


def on_chosen_rows(rivals: Rivals, i: Operands, chosen: Tensor, mixed: Tensor) -> Rivals:
    """Surround rivals that read `chosen` and write `mixed`, (k, P), by a gather and a scatter."""

    def around(prepare: Callable[[], Call], last: str) -> Call:
        scatter = SCATTERS[last](i)
        mix = prepare()

        def call(out: Tensor) -> Tensor:
            torch.index_select(i.x, 0, i.source, out=chosen)
            return scatter(out, mix(mixed))

        return call

    return {
        f"index_select, {name}, {last}": functools.partial(around, prepare, last)
        for name, prepare in rivals.items()
        for last in SCATTERS
    }


def consensus(i: Operands) -> Rivals:
    """Return the rivals of `consensus`."""
    dtype = torch.promote_types(i.x.dtype, torch.float32)
    mean = i.x.new_empty(i.x.shape[1], dtype=dtype)

    def by_parts(out: Tensor) -> tuple[Tensor, Tensor]:
        torch.mean(i.x, 0, dtype=mean.dtype, out=mean)
        distances = torch.sub(i.x, mean, out=out).view(-1)
        return mean, torch.dot(distances, distances)

    def compiled() -> Call:
        def whole(x: Tensor) -> tuple[Tensor, Tensor]:
            mean = x.to(dtype).mean(0)
            return mean, (x - mean).square().sum()

        program = tuned(whole, i.x)
        return lambda _: program(i.x)

    return {"mean, sub, dot": lambda: by_parts, COMPILED: compiled}


def products(m: Mixing, x: Tensor) -> Rivals:
    """Return the ways to compute W x without a compiler."""
    k, width = x.shape
    ways: dict[str, Callable[[Mixing, Tensor], Call]] = {}
    if len(m.runs) == 2:  # the complete graph, whose rows are all the mean
        ways = {"mean, copy": mean, "one row of mm, copy": first_row}
    elif k * k * width < MOST_PRODUCTS or x.is_cuda:
        ways = {"mm": dense}
    if m.nnz < k * k:
        ways |= {"CSR": csr, "embedding_bag": bag}
    elif "mm" in ways and width > COLUMNS:
        ways["mm in blocks"] = dense_in_blocks
    rivals: Rivals = {name: functools.partial(way, m, x) for name, way in ways.items()}
    if x.dtype in (torch.float32, torch.float64) or x.is_cuda:
        return rivals
    # In half precision a CPU has no CSR product, and without AVX-512 a dense one takes minutes.
    # Others allocate a copy in float32, so each is also tried with such copies made in advance.
    has_products = torch.backends.cpu.get_cpu_capability() == "AVX512"
    if has_products and x.dtype == torch.float16:
        has_products = torch.ops.mkldnn._is_mkldnn_fp16_supported()
    direct = [name for name in ways if name != "CSR" and (has_products or "mm" not in name)]
    return {name: rivals[name] for name in direct} | {
        f"{name} in float32": functools.partial(widened, way, m, x)
        for name, way in ways.items()
        if way is not bag
    }


def dense(m: Mixing, x: Tensor) -> Call:
    W = m.dense().to(x.dtype)
    return lambda out: torch.mm(W, x, out=out)


def dense_in_blocks(m: Mixing, x: Tensor) -> Call:
    W, blocks = m.dense().to(x.dtype), x.split(COLUMNS, 1)
    blocks_of = functools.cache(lambda out: out.split(COLUMNS, 1))

    def call(out: Tensor) -> Tensor:
        for block, result in zip(blocks, blocks_of(out), strict=True):
            torch.mm(W, block, out=result)
        return out

    return call


def csr(m: Mixing, x: Tensor) -> Call:
    # 32-bit indices, since torch would convert others for MKL in each call
    parts = m.indptr.int(), m.indices.int(), m.weights.to(x.dtype)
    W = torch.sparse_csr_tensor(*parts, (m.n_rows, m.n_rows))
    return lambda out: torch.addmm(out, W, x, beta=0, out=out)


def bag(m: Mixing, x: Tensor, source: Tensor | None = None) -> Call:
    starts, weights = m.indptr[:-1], m.weights.to(x.dtype)

    def call(_: Tensor) -> Tensor:
        rows = m.indices if source is None else source[m.indices]
        return torch.embedding_bag(x, rows, starts, per_sample_weights=weights)[0]

    return call


def mean(_: Mixing, x: Tensor) -> Call:
    row = torch.empty_like(x[:1])
    return lambda out: out.copy_(torch.mean(x, 0, keepdim=True, out=row))


def first_row(m: Mixing, x: Tensor) -> Call:
    weights, row = m.weights[None, : m.n_rows].to(x.dtype), torch.empty_like(x[:1])
    return lambda out: out.copy_(torch.mm(weights, x, out=row))


def widened(way: Callable[[Mixing, Tensor], Call], m: Mixing, x: Tensor) -> Call:
    """Compute in float32, between two conversions."""
    wide, result = (torch.empty_like(x, dtype=torch.float32) for _ in range(2))
    mix = way(m, wide)

    def call(out: Tensor) -> Tensor:
        wide.copy_(x)
        return out.copy_(mix(result))

    return call


def compiled_gossip(i: Operands) -> Call:
    average = neighbours(i.mixing)
    program = tuned(lambda x, out: out.copy_(average(lambda f: f(x))), i.x)
    return lambda out: program(i.x, out)


def neighbours(m: Mixing) -> Callable[[Any], Tensor]:
    """Return a function that averages over neighbours, for `torch.compile`.

    It takes a function that computes one neighbour's term, given one that picks that neighbour's
    rows of any tensor: by `roll` if all blocks are one circulant of equal weights, else by index.
    """
    nodes, shifts = m.block_rows, m.indices[: int(m.indptr[1])].tolist()
    degree = int(m.degrees.max())
    if degree == nodes or degree > MOST_NEIGHBOURS:
        raise NotApplicableError("it would take a term for too many rows")
    offsets = ((m.indices - m.rows) % nodes).unique().tolist()
    is_circulant = offsets == shifts and m.nnz == len(shifts) * m.n_rows and not m.n_rows % nodes
    if not (is_circulant and torch.allclose(m.weights, m.weights[:1])):
        return neighbours_by_index(m, degree)

    def roll(x: Tensor, shift: int) -> Tensor:
        return x.unflatten(0, (-1, nodes)).roll(-shift, 1).flatten(0, 1)

    def average(term: Any) -> Tensor:
        return sum(term(functools.partial(roll, shift=s)) for s in shifts) * (1 / len(shifts))

    return average


def neighbours_by_index(m: Mixing, degree: int) -> Callable[[Any], Tensor]:
    """Return the same for any graph, whose rows are padded to `degree` with weights of 0."""
    slots = torch.arange(degree, device=m.indices.device)[:, None]
    entries = (m.indptr[:-1] + slots).clamp(max=m.nnz - 1)
    rows, weights = m.indices[entries], m.weights[entries] * (slots < m.degrees)

    def average(term: Any) -> Tensor:
        terms = [term(lambda x, j=j: x[rows[j]]) for j in range(degree)]
        return sum(weights[j, :, None].to(each.dtype) * each for j, each in enumerate(terms))

    return average


def tuned(function: Callable[..., Any], x: Tensor) -> Callable[..., Any]:
    """Compile a function; on a GPU with the fastest of several sizes of each kernel."""
    mode = "max-autotune-no-cudagraphs" if x.is_cuda else None
    return torch.compile(function, dynamic=False, fullgraph=True, mode=mode)
