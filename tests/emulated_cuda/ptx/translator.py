"""Translates a kernel to a C function that runs one thread, up to its next stop.

A thread stops at a barrier, and wherever it needs values of other lanes. Its registers are an array
R, and R[0] says where it continues at the next call. So machine.c decides the order of threads.
"""

from __future__ import annotations

import re
from pathlib import Path

from emulated_cuda.ptx import instructions
from emulated_cuda.ptx.parser import Entry, Instruction, Label

PRELUDE = Path(__file__).with_name("prelude.h").read_text()
SPECIAL = {
    "%tid.x": "thread",
    "%ctaid.x": "program",
    "%nctaid.x": "programs",
    "%laneid": "lane",
    "global_smem": "0",  # the address of Triton's one array in shared memory
}


class Translator:
    """Numbers the registers and stops of a kernel, and writes C expressions for its operands."""

    def __init__(self, entry: Entry) -> None:
        self.entry = entry
        self.registers = {"where the thread continues": 0}
        self._stops = 0

    def source(self) -> str:
        """Return the C program, with the function `run_thread`.

        Raises:
            NotImplementedError: An instruction is unknown. None is ever skipped.
        """
        body = "\n".join(map(self._statement, self.entry.body))
        cases = " ".join(f"case {i}: goto stop_{i};" for i in range(1, self._stops + 1))
        return (
            f"{PRELUDE}\n"
            "enum Stop run_thread(u64* R, u64* P, int thread, int program, int programs) {\n"
            "const int lane = thread % 32, warp = thread - lane;\n"
            "u64 temporary;\n"
            f"switch (R[0]) {{ {cases} }}\n{body}\n}}\n"
        )

    def _statement(self, statement: Instruction | Label) -> str:
        if isinstance(statement, Label):
            return f"{statement.name}:;"
        code = instructions.translate(self, statement)
        if statement.guard is None:
            return code
        negation = "!" if statement.guard.startswith("!") else ""
        return f"if ({negation}{self.read(statement.guard.lstrip('!'), 'pred')}) {{ {code} }}"

    def bits(self, operand: str) -> str:
        """Return an expression for the bits of a register or a literal."""
        if operand in SPECIAL:
            return SPECIAL[operand]
        if re.match(r"0[fd]", operand):  # a float, in hexadecimal
            return f"0x{operand[2:]}ull"
        if re.match(r"-?\d", operand):
            return f"((u64){operand.rstrip('U')}ull)"
        if not re.fullmatch(r"%?\w+", operand):
            raise NotImplementedError(f"PTX operand {operand}")
        return f"R[{self.registers.setdefault(operand, len(self.registers))}]"

    def read(self, operand: str, ptx_type: str) -> str:
        """Return an expression for the value of an operand."""
        if ptx_type == "pred":
            return f"({self.bits(operand)} & 1)"
        if instructions.is_float(ptx_type):
            return f"{ptx_type}({self.bits(operand)})"
        return f"(({instructions.c_integer(ptx_type)}){self.bits(operand)})"

    def write(self, register: str, ptx_type: str, value: str) -> str:
        """Return a statement that rounds or truncates a value to a type, and assigns it."""
        if ptx_type == "pred":
            return f"{self.bits(register)} = ({value}) & 1;"
        if instructions.is_float(ptx_type):
            return f"{self.bits(register)} = bits_{ptx_type}({value});"
        return f"{self.bits(register)} = (u{ptx_type[1:]})({value});"

    def address(self, operand: str) -> str:
        """Return an expression for an address such as "[%rd1 + 16]"."""
        base, _, offset = operand.strip("[] ").partition("+")
        return f"({self.bits(base.strip())} + ({offset or 0}))"

    def stop(self, kind: str) -> str:
        """Return statements that hand control to the machine: at a BARRIER or a WARP_SYNC."""
        self._stops += 1
        return f"R[0] = {self._stops}; return {kind}; stop_{self._stops}:;"

    def among_lanes(self, value: str, code: str) -> str:
        """Return statements that run code once each lane's value is in exchange[warp + lane]."""
        # the second stop keeps the values there until all lanes have read them
        shown = f"exchange[thread] = {value};"
        return shown + self.stop("WARP_SYNC") + code + self.stop("WARP_SYNC")
