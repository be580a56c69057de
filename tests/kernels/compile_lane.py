"""Compile every Triton kernel for devices that this machine lacks, and print facts about the
machine code.

Run as a separate program, without TRITON_INTERPRET, with the names of targets (default: all): one
JSON object a line; with --every for every size that a launcher can choose, which takes minutes; or
with --table for results/kernels/compiled.md.
"""

from __future__ import annotations

import itertools
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import pytest
import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.jit import JITFunction

from teleport_kernels import Mixing, backends, block_diag
from teleport_kernels.backends import sizes
from teleport_kernels.backends.sizes import REGISTERS, STEPPING
from teleport_kernels.catalog import OPS, Operands

TARGETS = {
    "sm_75": GPUTarget("cuda", 75, 32),
    "sm_80": GPUTarget("cuda", 80, 32),
    "sm_90": GPUTarget("cuda", 90, 32),
    "sm_100": GPUTarget("cuda", 100, 32),
    "sm_120": GPUTarget("cuda", 120, 32),
    "gfx942": GPUTarget("hip", "gfx942", 64),
}
TABULATED = ["sm_80", "sm_90", "sm_100", "gfx942"]
"""The devices of data centres. With more, the table would be too wide."""
DTYPES = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
    "fp64": torch.float64,
}
TYPES = {dtype: f"*{name}" for name, dtype in DTYPES.items()} | {
    torch.int64: "*i64",
    torch.int32: "*i32",
}
CASES = {
    "gossip_mix": [
        *("ring 8", "ring 64", "ring 1024", "exponential 64", "exponential 1024"),
        *("complete 1024", "star 64", "identity 64"),
    ],
    "teleport_mix": ["ring 64"],
    "sgd_mix": [
        "circulant-8 32",
        "8 ring 8",
        "drawn 16",
        "ring 64",
        "ring 1024",
        "complete 8",
        "complete 1024",
        "star 64",
    ],
    "consensus": ["ring 8"],
}
"""Graphs by op: together they use every branch of the kernels, and every number of threads."""
TALL = [("200 ring", 100, 50), ("ring", 20_000, 50)]
"""Graphs, nodes and columns whose rows are divided among the multiprocessors of an H100."""
ROWS = (3, 8, 32, 64, 128, 256, 512, 1024, 2048)
UNITS = (1, 4, 16)
"""Rows and multiprocessors whose launches have all sizes between them."""
FEWER = ["circulant-8 32", "ring 64", "exponential 1024", "complete 1024"]
"""Graphs for the dtypes except float32, whose kernels only differ in their loads and stores."""
LOOPING = ("streamed", "direct", "scratch")
"""The kernels that add up neighbours in a loop."""


class Launch(NamedTuple):
    """A kernel and its arguments by name."""

    kernel: Any
    arguments: dict[str, Any]

    @property
    def name(self) -> str:
        """The kernel's file, such as "on_chip"."""
        return self.kernel.__name__.removesuffix("_kernel")

    @property
    def threads(self) -> int:
        return self.arguments["num_warps"] * sizes.WARP


def matrix(name: str, k: int) -> Mixing:
    """Make the matrix of a graph of k nodes, or of several: "3 complete"."""
    if name[0].isdigit():
        count, name = name.split()
        return block_diag([matrix(name, k)] * int(count))
    if name == "drawn":  # as an engine passes a random graph, whose largest degree it does not know
        ring = matrix("ring", k)
        return Mixing.from_tensors(ring.tensors(), None, ring.row_tiles._replace(may_exceed=True))
    i = torch.arange(k)
    hops = {"identity": [0], "ring": [0, -1, 1], "complete": range(k)}
    hops["exponential"] = [0, *(2**b for b in range((k - 1).bit_length()))]
    hops |= {f"circulant-{n}": range(n) for n in range(1, 17)}
    if name == "star":  # irregular, with two distinct rows that lie apart
        row, column = torch.cat([i * 0, i[1:]]), torch.cat([i, i[1:] * 0])
    else:
        row, column = i.repeat(len(hops[name])), torch.cat([i + hop for hop in hops[name]]) % k
    return Mixing.from_edges(k, row, column, torch.ones(len(row)))


def launches(op: str, dtype: str, name: str, k: int, width: int = 2048, **how: Any) -> list[Launch]:
    """Record the launches of an op's example call on k rows of a graph, without making them."""
    mixing = matrix(name, k)
    k, i = mixing.n_rows, torch.arange(mixing.n_rows)
    rows = (torch.empty(k, width, dtype=DTYPES[dtype]) for _ in range(4))
    found: list[Launch] = []

    def run(kernel: Any, *arguments: Any, **named: Any) -> None:
        found.append(Launch(kernel, dict(zip(kernel.arg_names, arguments, strict=False)) | named))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JITFunction, "run", run)
        patch.setattr(backends, "choose", lambda *_: "triton")
        lr = torch.ones(k)  # one for each row, as in a fleet, which takes the most registers
        OPS[op].call(Operands(*rows, mixing, i, i, lr, weight_decay=1e-4), **how)
    return found


def compiled(launch: Launch, target: GPUTarget) -> Any:
    kernel, arguments = launch
    signature, constants, aligned = {}, {}, {}
    for i, name in enumerate(kernel.arg_names):
        value = arguments[name]
        if isinstance(value, torch.Tensor):
            signature[name] = TYPES[value.dtype]
            aligned[(i,)] = [["tt.divisibility", 16]]
        elif value is None or kernel.params[i].is_constexpr:
            signature[name], constants[(i,)] = "constexpr", value
        else:
            signature[name] = "fp64" if isinstance(value, float) else "i32"
    options = {name: arguments[name] for name in ("num_warps", "enable_fp_fusion")}
    if target.backend == "cuda":
        options["maxnreg"] = arguments["maxnreg"]
    source = ASTSource(kernel, signature, constants, aligned)
    return triton.compile(source, target=target, options=options)


def access(launch: Launch) -> int:
    """Return the bytes of a widest access to rows: 16, or 8 where a warp reads one row at a time
    and values have two bytes, so that there are as many programs as in float32. It is less if
    the rows are not a multiple of that apart."""
    a = launch.arguments
    alone = launch.name == "streamed" and a["ROWS"] == 1
    widest = 8 if alone and a["x"].element_size() == 2 else 16
    return min(widest, a["ALIGN"] * a["x"].element_size())


def row_accesses(launch: Launch) -> int:
    """Count the widest accesses that all rows need at least, for inputs, outputs and scratch."""
    a = launch.arguments

    def accesses(values: int, rows: torch.Tensor) -> int:
        return -(-values * rows.element_size() // access(launch))

    def each(rows: str = "") -> int:
        return a.get(rows, 1) * a["BLOCK"] // launch.threads

    x = a["x"]
    stepped = 1 if a.get("grad") is None else 4  # x, grad, and momentum read and written
    match launch.name:
        case "consensus":  # x in both passes, mean and squares
            return 2 * a["UNROLL"] * accesses(each(), x) + 2 * accesses(each(), a["mean"])
        case "differences":  # the own row, its neighbours and the result
            return (2 + a["UNROLL"]) * accesses(each(), x)
        case "step":
            return (stepped + 1) * accesses(each("STEP_ROWS"), x)
        case "on_chip":
            return (stepped + 1) * accesses(each("ROWS"), x)
        case "scratch":
            step, scratch = each("STEP_ROWS"), a["scratch"]
            inputs = stepped * accesses(step, x) + accesses(step, scratch)
            written = each("ROWS") * x.element_size() // 16  # perhaps less than an access
            return inputs + a["UNROLL"] * accesses(each("ROWS"), scratch) + written
        case _:
            return (1 + a["UNROLL"] * stepped) * accesses(each("ROWS"), x)


def nvidia(kernel: Any, launch: Launch) -> dict[str, Any]:
    """Read the machine code, and the resources that the assembler gave it."""
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        command = [triton.knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name]
        report = subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def number(name: str) -> int:
        return sum(int(n) for n in re.findall(rf"\b{name}:(\d+)", report))

    ptx, code = kernel.asm["ptx"], kernel.asm["sass"]
    # The assembler may fuse what the PTX keeps apart. It also makes a division of multiply-adds.
    assembled = [] if launch.name == "consensus" else re.findall(r"\b[FD]FMA2?\b", code)
    return {
        "fused": len(re.findall(r"\bfma\.rn\.(?:f32|f64|f16|bf16)", ptx)) + len(assembled),
        "wide": len(re.findall(rf"\b(?:LDG|STG)\.E\S*\.{8 * access(launch)}\b", code)),
        "registers": number("REG"),
        "spills": number("STACK") + number("LOCAL") + len(re.findall(r"\b(?:LDL|STL)\b", code)),
        "shared": kernel.metadata.shared,
    } | gathering(code, launch)


class Loops(NamedTuple):
    """Instructions of a kernel's loops, without those of inner loops."""

    mixing: list[str]
    """Reads neighbours and adds them up."""
    writing: list[str]
    """Looks up rows and writes sums."""
    stepping: list[str]
    """Makes local steps, and writes them to the scratch; empty without one."""


def loops(code: str, launch: Launch) -> Loops:
    """Find the loops in the machine code of one of `LOOPING`."""
    lines, labels = list[str](), dict[str, int]()
    for line in code.splitlines()[1:]:
        if line.endswith(":"):
            labels[line[:-1]] = len(lines)
        else:
            lines.append(line.partition("\t")[2])
    found = []
    for end, line in enumerate(lines):
        if jump := re.search(r"\bBRA.* (?:(LBB\d+)|0x(\w+));", line):  # 16 bytes an instruction
            begin = labels[jump[1]] if jump[1] else int(jump[2], 16) // 16
            if begin < end:
                found.append(range(begin, end + 1))

    def has(loop: range, what: str) -> bool:
        return any(what in lines[i] for i in loop)

    # the innermost loops with products; that of the local steps stores to the scratch or momentum
    products = [loop for loop in found if has(loop, "MUL")]
    mixing = min((p for p in products if launch.name == "streamed" or not has(p, "STG")), key=len)
    around = [loop for loop in found if mixing[0] in loop and len(loop) > len(mixing)]
    writing = min(around, key=len, default=mixing)
    others = [loop for loop in found if has(loop, "STG") and mixing[0] not in loop]
    stepping = max(others, key=len, default=range(0)) if launch.name == "scratch" else range(0)
    rest = [i for i in writing if i not in mixing]
    return Loops(*([lines[i] for i in part] for part in (mixing, rest, stepping)))


def gathering(code: str, launch: Launch) -> dict[str, Any]:
    """Describe the loop that adds up neighbours: the instructions for each value that is read, and
    the wide loads: all, those before the first product, and those after the first store."""
    a = launch.arguments
    if launch.name not in LOOPING:
        return {}
    loop = loops(code, launch).mixing
    wide = rf"(@!?U?P\d )?LDG\.E\S*\.{8 * access(launch)}\b"
    loads = [i for i, line in enumerate(loop) if re.match(wide, line)]
    products = [i for i, line in enumerate(loop) if re.match(r"[FD]MUL", line)]
    store = next((i for i, line in enumerate(loop) if "STG" in line), len(loop))
    stepping = launch.name == "streamed" and a["grad"] is not None
    values = a["UNROLL"] * a["ROWS"] * a["BLOCK"] / launch.threads
    if not stepping:  # one product for each value, also if the assembler has unrolled the loop
        values = max(values, len(products))
    return {
        "reads": len(loads),
        "late": sum(i > store for i in loads),
        "before": sum(i < products[0] for i in loads),
        "each": round(len(loop) / values, 1),
        "closed": launch.name == "streamed",
        "stepping": stepping,
    }


def amd(kernel: Any, launch: Launch) -> dict[str, int]:
    text, words = kernel.asm["amdgcn"], access(launch) // 4

    def number(name: str) -> int:
        return sum(int(n) for n in re.findall(rf"\.{name}:\s*(\d+)", text))

    return {
        "fused": len(re.findall(r"\bv_(?:pk_)?(?:fma|fmac|mad|mac)_f(?:16|32|64)", text)),
        "wide": len(re.findall(rf"\b(?:global|buffer)_(?:load|store)_dwordx{words}", text)),
        "registers": number("vgpr_count"),
        "spills": number("vgpr_spill_count") + number("sgpr_spill_count"),
        "shared": kernel.metadata.shared,
    }


def facts(
    names: list[str], cases: Callable[[], Iterable[tuple[str, str, str, Launch]]]
) -> Iterator[dict[str, Any]]:
    """Compile launches for the targets with these names; by default for all."""
    for name in names or TARGETS:
        target = TARGETS[name]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sizes, "WARP", target.warp_size)
            for op, dtype, graph, launch in cases():
                kernel = compiled(launch, target)
                found = (nvidia if target.backend == "cuda" else amd)(kernel, launch)
                row = {
                    "op": op,
                    "dtype": dtype,
                    "graph": graph,
                    "kernel": launch.name,
                    "target": name,
                }
                yield row | {"row_accesses": row_accesses(launch)} | found


def usual() -> Iterator[tuple[str, str, str, Launch]]:
    """The launches of all ops and dtypes on the graphs of CASES."""
    for op, graphs in CASES.items():
        for dtype in DTYPES if op != "teleport_mix" else ["fp32"]:  # gossip, but for the source
            for graph in graphs if dtype == "fp32" else [g for g in graphs if g in FEWER] or graphs:
                name, _, k = graph.rpartition(" ")
                for launch in launches(op, dtype, name, int(k)):
                    yield op, dtype, graph, launch
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sizes, "multiprocessors", lambda _: 132)
        for name, k, width in TALL:
            for launch in launches("sgd_mix", "fp32", name, k, width):
                yield "sgd_mix", "fp32", f"{name} {k} x {width}", launch
    for dtype in DTYPES:
        for launch in launches("gossip_mix", dtype, "ring", 8, differences=True):
            yield "gossip_mix", dtype, "ring 8", launch


def every() -> Iterator[tuple[str, str, str, Launch]]:
    """One launch for each set of sizes that is chosen for many and few rows and columns."""
    seen = set()
    graphs = [
        *itertools.product(("ring", "star"), ROWS, UNITS),
        *((f"circulant-{degree}", k, 1) for degree in range(2, 17) for k in (64, 65)),
        *((f"{count} complete", k, 1) for count in (1, 2, 4, 8) for k in range(1, 17)),
    ]
    for op, dtype, (name, k, count) in itertools.product(("gossip_mix", "sgd_mix"), DTYPES, graphs):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sizes, "multiprocessors", lambda _, count=count: count)
            for launch in launches(op, dtype, name, k, width=1024):
                arguments = launch.arguments.items()
                constants = [(n, v) for n, v in arguments if n.isupper() or v is None]
                if (key := (op, dtype, launch.name, launch.threads, *constants)) not in seen:
                    seen.add(key)
                    yield op, dtype, f"{name} {k}", launch


def table() -> str:
    """Write a table of the registers of a thread: a line for each op, dtype and number of rows."""
    from tabulate import tabulate

    lines: dict[tuple[Any, ...], dict[str, str]] = {}
    for row in facts(TABULATED, usual):
        key = (row["op"], row["dtype"], row["graph"], row["kernel"])
        lines.setdefault(key, {})[row["target"]] = ", ".join(
            str(row[fact]) for fact in ("registers", "each", "before") if fact in row
        )
    body = [[*key, *(line[name] for name in TABULATED)] for key, line in lines.items()]
    header = ["op", "dtype", "graph and rows", "kernel", *TABULATED]
    return f"""# What the kernels compile to

Registers a thread, by Triton {triton.__version__}, for devices that were not there; then, where the
code can be read, the instructions for each neighbour's value, and the accesses that are on their
way before the first is used. No register spills, and mixing has no multiply-add. Made by
`python tests/kernels/compile_lane.py --table`; the tests assert what stands here, registers up to
{REGISTERS}, or {STEPPING} where rows take their steps as they are read.

Rows that are a multiple of 16 bytes apart are read and written 16 bytes at a time (8 on
complete graphs in bf16 and fp16). Other rows get the largest power of two that divides their
distance. A model with ten classes, such as the MLP with 25,450 parameters, usually gets two values
at a time, which are 8 bytes in float32; a model with an odd number of parameters gets one.

{tabulate(body, header, tablefmt="pipe")}
"""


def main(arguments: list[str]) -> None:
    if arguments == ["--table"]:
        print(table(), end="")
        return
    cases = every if "--every" in arguments else usual
    for row in facts([name for name in arguments if name in TARGETS], cases):
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
