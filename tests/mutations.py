"""Typical bugs of this code: each is planted, and a test must find it.

`python tests/mutations.py` first runs the tests without a bug, and then plants all bugs one after
the other. With words it only plants the bugs that have one of them in their file or name.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from emulated_cuda import process

HERE = Path(__file__).parent
ROOT = HERE.parent
COMPILE = """
from teleport_bench.core.libraries import ROUNDS
from teleport_kernels import build

for library in (build.MIX, ROUNDS):
    library.compile(build.level())
"""


class Mutation(NamedTuple):
    """A bug: `right`, which occurs once in the file, is replaced by `wrong`.

    `test` finds it. Bugs in Triton are found in its PTX, on the emulated CUDA device.
    """

    name: str
    file: str
    right: str
    wrong: str
    test: str = "kernels/test_ops.py"


KERNELS = "teleport_kernels"
TRITON, CPU = f"{KERNELS}/backends/triton_kernels", f"{KERNELS}/csrc/pass.hpp"
CSRC, REPORT = "teleport_bench/native/csrc", "teleport_bench/report"
LEARNING, OPERATIONS, STAGES = (f"{CSRC}/{n}.hpp" for n in ("learning", "operations", "stages"))
STATISTICS, CLAIMS = f"{REPORT}/statistics.py", f"{REPORT}/items/claims.py"
EMULATED = "emulated_cuda/checks/test_ops.py::"
GOSSIP, TELEPORT, STEP, CONSENSUS, DIFFERENCES = (
    f"{EMULATED}test_op[{op}-float32]"
    for op in ("gossip", "teleport", "step", "consensus", "differences")
)
IRREGULAR = f"{EMULATED}test_irregular_graph"
SCRATCH = f"{EMULATED}test_ranges_that_share_a_scratch"
WALK = "execution/test_walks.py::test_no_file_is_lost_and_no_unmarked_value_is_stale"
DRAWS = "teleport_bench/engine/draws.py"
EQUATIONS = (
    "algorithms/test_algorithms.py::test_the_main_methods_follow_their_equations_in_later_blocks"
)
NODES = "kernels/test_one_model.py::test_it_equals_plain_torch"
MUTATIONS = [
    Mutation(
        "a graph repeats its first matrix",
        f"{KERNELS}/graphs/sequence.py",
        "self._period[t % len(self._period)]",
        "self._period[0]",
        NODES,
    ),
    Mutation(
        "a batched pass divides the gradients by k",
        f"{KERNELS}/modules/batched.py",
        "torch.ones_like(losses)",
        "torch.ones_like(losses) / self._k",
        NODES,
    ),
    Mutation(
        "a teleport overwrites a buffer before it is read",
        f"{KERNELS}/modules/teleport.py",
        "old.clone() if id(old) in written else old",
        "old",
        "kernels/test_optimiser.py::test_a_model_moves_with_its_tied_and_frozen_parameters_and_its_buffers",
    ),
    Mutation(
        "a teleport ignores its source",
        f"{TRITON}/sums.py",
        "tl.load(source + tl.maximum(j, 0))",
        "tl.maximum(j, 0)",
        "kernels/test_lanes.py::test_a_handful_of_mixes_has_the_reference_s_bits_in_triton",
    ),
    Mutation(
        "tokens move once in 64 rounds",
        DRAWS,
        "holders = [placement.holders(block) for",
        "holders = [placement.holders(block)[[0] * BLOCK] for",
        "engine/test_fleet.py",
    ),
    Mutation(
        "the schedule restarts every 64 rounds", DRAWS, "schedule(t)", "schedule(t % 64)", EQUATIONS
    ),
    Mutation(
        "the last local step reuses the first batch",
        "teleport_bench/algorithms/base.py",
        "r.gradient(x, last)",
        "r.gradient(x, 0)",
        "engine/test_fleet.py",
    ),
    Mutation(
        "a traced gradient outlives a change of the module",
        "teleport_bench/gradients/tracing.py",
        "if self._state and (change := self._state.first_change()):",
        "if self._state and (change := None):",
        "gradients/test_tracing.py",
    ),
    Mutation(
        "no barrier between staging and mixing",
        f"{TRITON}/scratch.py",
        "tl.debug_barrier()  # a thread",
        "pass  # a thread",
        SCRATCH,
    ),
    Mutation(
        "no barrier before the next range",
        f"{TRITON}/scratch.py",
        "tl.debug_barrier()  # before",
        "pass  # before",
        SCRATCH,
    ),
    Mutation(
        "all programs share one scratch",
        f"{TRITON}/scratch.py",
        "scratch + program.to(tl.int64) * part_size * BLOCK",
        "scratch",
        SCRATCH,
    ),
    Mutation(
        "neighbours in descending order",
        f"{TRITON}/sums.py",
        "total = total + factors[u][:, None] * values[u].to(ACC)",
        "total += factors[UNROLL - 1 - u][:, None] * values[UNROLL - 1 - u].to(ACC)",
        GOSSIP,
    ),
    Mutation(
        "32-bit offsets of rows",
        f"{TRITON}/addresses.py",
        "return (row.to(tl.int64) * stride)[:, None] * ALIGN",
        "return (row.to(tl.int32) * stride).to(tl.int64)[:, None] * ALIGN",
        f"{EMULATED}test_rows_beyond_32_bits[gossip]",
    ),
    Mutation(
        "no mask on the last columns",
        f"{TRITON}/addresses.py",
        "within < end - first",
        "within >= 0",
        GOSSIP,
    ),
    Mutation(
        "rows are summed as they lie also where they are overwritten",
        f"{KERNELS}/csrc/paths.hpp",
        "!p.grad && p.apart() && ",
        "!p.grad && ",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "a chunk's place is used again while a distant row still needs it",
        f"{KERNELS}/csrc/chunks.hpp",
        "std::abs(read - c) > 1",
        "std::abs(read - c) > 2",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "a missing entry of a nearly dense matrix counts as a zero",
        f"{KERNELS}/csrc/dense.hpp",
        "if (padded && has_doubt(s, n))",
        "if (false)",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "source and target swapped",
        f"{KERNELS}/backends/triton.py",
        "lrs, source, target, betas, rate,",
        "lrs, target, source, betas, rate,",
        TELEPORT,
    ),
    Mutation(
        "a run of rows without entries crosses the end of a part",
        f"{KERNELS}/layouts.py",
        "blocks[torch.isin(blocks, runs)]",
        "blocks",
        f"{EMULATED}test_a_fleet_is_divided_by_its_runs[step-True]",
    ),
    Mutation(
        "a repeated call may write over what it reads",
        f"{KERNELS}/plans.py",
        "if -span_a < addresses[a] - addresses[b] < span_b:",
        "if addresses[a] == addresses[b]:",
        "kernels/test_repeated_calls.py",
    ),
    Mutation(
        "the step takes the momentum of the round before",
        f"{TRITON}/step.py",
        "d = d + beta * m if NESTEROV else m",
        "d = d + beta * m if NESTEROV else momentum.to(y.dtype)",
        STEP,
    ),
    Mutation(
        "momentum is not written",
        f"{TRITON}/step.py",
        "tl.store(m_at, m.to(momentum.dtype), mask=here, eviction_policy=ONCE)",
        "pass",
        STEP,
    ),
    Mutation(
        "rows without entries keep the start of the sum",
        f"{TRITON}/sums.py",
        "total = tl.where((degree == 0)[:, None], 0.0, total)",
        "total = tl.where((degree == 0)[:, None], 1.0, total)",
        IRREGULAR,
    ),
    Mutation(
        "all neighbours on the chip have the weight of the first",
        f"{TRITON}/on_chip.py",
        "tl.load(weights + entry + e, mask=e < degree, other=0.0)",
        "tl.load(weights + entry, mask=e < degree, other=0.0)",
        STEP,
    ),
    Mutation(
        "senders are counted from the first row of the matrix, not of the tile",
        f"{TRITON}/on_chip.py",
        "(sender - first_row)",
        "sender",
        f"{EMULATED}test_small_blocks_share_tiles_on_the_chip",
    ),
    Mutation(
        "a run of equal rows is written once",
        f"{TRITON}/sums.py",
        "for i in range(0, tl.max(next_row - row, 0)):",
        "for i in range(0, 1):",
        IRREGULAR,
    ),
    Mutation(
        "the mean by another number of rows",
        f"{TRITON}/consensus.py",
        "(end - begin).to(ACC)",
        "(end - begin + 1).to(ACC)",
        CONSENSUS,
    ),
    Mutation(
        "neighbours in descending order",
        CPU,
        "of.indices[e] * of.pitch;\n            const A w = of.weights[e];",
        "of.indices[first + last - 1 - e] * of.pitch;\n"
        "            const A w = of.weights[first + last - 1 - e];",
    ),
    Mutation(
        "32-bit offsets of rows",
        CPU,
        "return x + (source ? source[b] : b) * x_stride;",
        "return x + int32_t((source ? source[b] : b) * x_stride);",
        "kernels/test_lanes.py",
    ),
    Mutation(
        "the last columns of a tile are left out",
        CPU,
        "copy(row + from, strip + from - at, n);",
        "copy(row + from, strip + from - at, n / 2);",
    ),
    Mutation(
        "source and target swapped",
        f"{KERNELS}/csrc/cpu_mix.cpp",
        ".target = a->target,",
        ".target = a->source,",
    ),
    Mutation(
        "the step takes the momentum of the round before",
        CPU,
        "TK_EACH(r, M) d[r] = after[r];",
        "TK_EACH(r, M) d[r] = (after[r] - d[r]) / beta;",
    ),
    Mutation(
        "columns of two registers take the step twice",
        CPU,
        "store(y + n - V, last, V);",
        "store(y + n - V, stepped(n - V, V, last_after), V);",
    ),
    Mutation(
        "the rows of a part are counted from the matrix's first",
        f"{KERNELS}/csrc/tiled.hpp",
        "first_y = y ? y - t.begin * pitch :",
        "first_y = y ? y :",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "a large buffer outlives its mix",
        f"{KERNELS}/csrc/buffer.hpp",
        "if (bytes > MOST_KEPT) ::operator delete(data, LINE);",
        "",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "a row gives up its place before all have read it",
        f"{KERNELS}/csrc/order.hpp",
        "if (last[b] == i) free",
        "if (last[b] >= 0) free",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "a block ends where one entry leaves it",
        f"{KERNELS}/mixing.py",
        "begins[1:] = crossing == 0",
        "begins[1:] = crossing <= 1",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "without the C++, every second tile is left out",
        f"{KERNELS}/backends/cpu.py",
        "for first in range(0, width, tile)]",
        "for first in range(0, width, 2 * tile)]",
        "kernels/test_lanes.py::test_every_property_holds_in_the_lane[cpu without a compiler]",
    ),
    Mutation(
        "products and sums rounded once",
        f"{KERNELS}/build.py",
        '"-ffp-contract=off"',
        '"-ffp-contract=fast"',
    ),
    Mutation(
        "the last block of columns is not filled with zeros",
        f"{KERNELS}/csrc/consensus.hpp",
        "std::memset(s, 0, tile * sizeof(A));",
        "std::memset(s, 0, n * sizeof(A));",
        "kernels/test_cpu.py",
    ),
    Mutation(
        "the mean is summed in the dtype of the result",
        f"{KERNELS}/csrc/consensus.hpp",
        "TK_EACH(p, PARTS) s[p] = s[p] + v[p];",
        "TK_EACH(p, PARTS) TK_EACH(i, V / PARTS) s[p][i] = A(s[p][i] + v[p][i]);",
        "kernels/test_differences.py",
    ),
    Mutation(
        "differences of products",
        f"{KERNELS}/csrc/differences.hpp",
        "w * (load<A>(row + v * V, V) - own[v])",
        "(w * load<A>(row + v * V, V) - w * own[v])",
        "kernels/test_differences.py",
    ),
    Mutation(
        "differences of products",
        f"{TRITON}/differences.py",
        "total + w * (v - own)",
        "total + (w * v - w * own)",
        DIFFERENCES,
    ),
    Mutation(
        "the correction of D^2 adds up the rounding of W",
        "teleport_bench/algorithms/d2.py",
        "d = r.differences(y)",
        "d = r.combine((1, r.mix(y)), (-1, y))",
        "algorithms/test_rounding.py",
    ),
    Mutation(
        "gradient tracking drops small steps",
        "teleport_bench/algorithms/gradient_tracking.py",
        "(1, pull), *carried)",
        "(1, pull))",
        "algorithms/test_rounding.py",
    ),
    Mutation(
        "rows take the noise of the first member",
        OPERATIONS,
        "a->noise + member * d : nullptr;\n    float* g[R];",
        "a->noise : nullptr;\n    float* g[R];",
        "native/test_native.py",
    ),
    Mutation(
        "rows of another member keep the batch before theirs",
        LEARNING,
        "if (member != learner.loaded)",
        "if (learner.loaded < 0)",
        "native/test_native.py",
    ),
    Mutation(
        "the last of equal logits is the answer",
        LEARNING,
        "answer = outputs[c] > most ?",
        "answer = outputs[c] >= most ?",
        "native/test_native.py",
    ),
    Mutation(
        "a layer that is called twice only has the gradient of one call",
        "teleport_bench/native/plan.py",
        "step.again = not written_parameters.isdisjoint(operation.parameters)",
        "step.again = False",
        "native/test_traced_graphs.py",
    ),
    Mutation(
        "an activation overwrites an input that is still needed",
        "teleport_bench/native/plan.py",
        "if last_read[each] == i]",
        "if last_read[each] >= i]",
        "native/test_traced_graphs.py",
    ),
    Mutation(
        "all slices of a batch have the dropout of the first",
        f"{CSRC}/dropout.hpp",
        ": span.first + b;",
        ": b;",
        "native/test_traced_graphs.py",
    ),
    Mutation(
        "BatchNorm counts the lanes that only fill a register",
        f"{CSRC}/normalisation.hpp",
        "p.samples(s) ? sum_of_slice(x(s)) : Vector{}",
        "sum_of_slice(x(s))",
        "native/test_traced_graphs.py",
    ),
    Mutation(
        "the gradient of a convolution's weights only has its last tiles",
        f"{CSRC}/products.hpp",
        "numbers.first > 0}",
        "false}",
        "native/test_convolutions.py",
    ),
    Mutation(
        "a term of 1 / eta is one of eta",
        OPERATIONS,
        "lr == 0 ? 0 : c / lr",
        "lr == 0 ? 0 : c * lr",
        "algorithms/test_algorithms.py",
    ),
    Mutation(
        "a ReLU lets every gradient pass",
        f"{CSRC}/vector.hpp",
        "~(y <= 0)",
        "~(y < 0)",
        "native/test_native.py",
    ),
    Mutation(
        "a layer's gradient forgets the first part of a batch",
        f"{CSRC}/linear.hpp",
        "if (w.more)",
        "if (false)",
        "native/test_native.py",
    ),
    Mutation(
        "a sparse sample with an odd number of entries loses its last",
        f"{CSRC}/convex.hpp",
        "if (e < end) total[columns[e]] += z[i] * values[e];",
        "",
        "native/test_convex_gradients.py",
    ),
    Mutation(
        "a coefficient in float64 is rounded to float32",
        OPERATIONS,
        "    double factor;",
        "    float factor;",
        "native/test_double_rounds.py",
    ),
    Mutation(
        "a fused stage skips a tensor of the state",
        f"{CSRC}/rounds.cpp",
        "three->second.until >= last",
        "s + 2 >= begins[last]",
        "native/test_stages.py",
    ),
    Mutation(
        "a fused stage skips a tensor that a later call reads",
        f"{CSRC}/rounds.cpp",
        "if (!m || m->x == tensor || m->grad == tensor || m->momentum == tensor)",
        "if (!m)",
        "native/test_stages.py",
    ),
    Mutation(
        "a piece of a row goes on before its neighbours have reached the gossip",
        f"{CSRC}/tiles.hpp",
        "after = std::max(after, before(m.indices[e]).after);",
        ";",
        "native/test_large_rounds.py",
    ),
    Mutation(
        "a result overwrites a tensor that the same call still reads",
        "teleport_bench/native/reuse.py",
        "must_stay = read[operation.n_overwritable :]",
        "must_stay = read[:0]",
        "native/test_large_rounds.py",
    ),
    Mutation(
        "a sum begins before its neighbours have stepped",
        STAGES,
        "std::memory_order_acquire) < at) return false;",
        "std::memory_order_acquire) + 1 < at) return false;",
        "native/test_stages.py",
    ),
    Mutation(
        "a step overwrites what another row still reads",
        STAGES,
        "needed[group[before.indices[e]]][group[row]] = true;",
        ";",
        "native/test_stages.py",
    ),
    Mutation(
        "the deviation of a whole population",
        STATISTICS,
        "_sum([(v - mean) * (v - mean) for v in values]) / (len(values) - 1)",
        "_sum([(v - mean) * (v - mean) for v in values]) / len(values)",
        "report/test_statistics.py",
    ),
    Mutation(
        "a sign test of one side",
        STATISTICS,
        "/ 2.0 ** (n - 1))",
        "/ 2.0**n)",
        "report/test_statistics.py",
    ),
    Mutation(
        "lower is better, too, where higher is",
        STATISTICS,
        'sign = 1 if better == "higher" else -1',
        "sign = -1",
        "report/test_statistics.py",
    ),
    Mutation(
        "a censored seed wins whatever the other has",
        STATISTICS,
        'return "win" if gain >= 0 else "unknown"',
        'return "win"',
        "report/test_statistics.py",
    ),
    Mutation(
        "an effect is clear without its interval",
        STATISTICS,
        "if self.low > margin:",
        "if (self.effect or 0) > margin:",
        "report/test_claims.py",
    ),
    Mutation(
        "four seeds are enough",
        "teleport_bench/suite/items.py",
        "MIN_SEEDS = 5",
        "MIN_SEEDS = 4",
        "report/test_claims.py",
    ),
    Mutation(
        "a method that fails with every seed has not lost",
        CLAIMS,
        "if method.always_fails != baseline.always_fails:",
        "if False:",
        "report/test_claims.py",
    ),
    Mutation(
        "a file that a plugin opens is no input",
        "teleport_bench/core/reads.py",
        "            reads.files[given] = path, stamp",
        "            pass",
        "execution/test_walks.py::test_workers_record_what_they_used",
    ),
    Mutation(
        "an edited export is replaced",
        f"{REPORT}/ownership.py",
        "    if edited:",
        "    if False:",
        WALK,
    ),
    Mutation(
        "a file under the name of an export is replaced",
        f"{REPORT}/ownership.py",
        "    if unlisted:",
        "    if False:",
        "report/test_ownership.py::test_an_export_spares_typed_and_edited_tables_and_its_earlier_items",
    ),
]


def source(mutation: Mutation) -> Path:
    """Return the file in which the bug is planted, without the bug."""
    return ROOT / ("kernels" if mutation.file.startswith(KERNELS) else "") / mutation.file


def planted(mutation: Mutation | None, folder: Path) -> None:
    """Copy the packages with a bug, or without one, and compile the C++ that it changes."""
    ignored = shutil.ignore_patterns("__pycache__")
    for package in (ROOT / "teleport_bench", ROOT / "kernels" / KERNELS):
        shutil.copytree(package, folder / package.name, ignore=ignored)
    shutil.copytree(ROOT / "suites", folder / "teleport_bench" / "suites")
    if mutation:
        text = source(mutation).read_text()
        if text.count(mutation.right) != 1:
            raise ValueError(f"{mutation.right!r} stands {text.count(mutation.right)} times")
        (folder / mutation.file).write_text(text.replace(mutation.right, mutation.wrong))
    command = [sys.executable, "-c", COMPILE]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(folder)}, check=True)


def fails(folder: Path, test: str) -> bool:
    """Return whether a test fails with the packages in a folder."""
    environment = os.environ | {"PYTHONPATH": str(folder)}
    # fail at the first example, without looking for a smaller one
    options = ["--hypothesis-profile=first"] if test.startswith("kernels/") else []
    if test.startswith(EMULATED):
        environment = process.environment(PYTHONPATH=str(folder))
        options = [f"--confcutdir={process.HERE}"]  # which saves importing teleport_bench
    command = ["-m", "pytest", "-xq", "-W", "ignore", "-p", "no:cacheprovider"]
    command += ["-p", "no:xdist", *options, HERE / test]
    try:
        done = subprocess.run(
            [sys.executable, *command],
            cwd=folder,
            env=environment,
            capture_output=True,
            timeout=1800,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return True
    return done.returncode != 0


def is_found(mutation: Mutation | None, test: str) -> bool:
    """Return whether a test fails with a bug, or without one."""
    with tempfile.TemporaryDirectory() as folder:
        planted(mutation, Path(folder))
        return fails(Path(folder), test)


def main(words: list[str]) -> int:
    chosen = [m for m in MUTATIONS if not words or any(w in m.file + m.name for w in words)]
    if reason := process.missing_requirement():
        print(f"no bugs are planted in Triton: {reason}")
        chosen = [m for m in chosen if not m.file.startswith(TRITON)]
    wrong = 0
    for test in sorted({m.test for m in chosen}):
        found = is_found(None, test)
        wrong += found
        print("FAILS" if found else "passes", "without a bug:", test, flush=True)
    for mutation in chosen:
        found = is_found(mutation, mutation.test)
        wrong += not found
        print("caught" if found else "MISSED", mutation.file, mutation.name, flush=True)
    print(f"{len(chosen)} bugs: {'all are caught' if not wrong else f'{wrong} mistakes'}")
    return wrong


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
