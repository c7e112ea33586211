"""Interprets the code of the kernel, which the driver of tests/fake-cuda only imitates."""

import itertools
import operator
import re
import struct
from random import Random

from testbed import ROOT

SOURCE = (ROOT / "gpu-agent/src/cuda/gather.ptx").read_text()
CODE = [words for line in SOURCE.partition("\n{")[2].splitlines() if (words := re.findall(r"[^\s,;{}\[\]]+", line))]
TABLE_ADDRESS = 352
ARITHMETIC = {
    **dict.fromkeys(("mov.u32", "mov.u64", "cvt.u64.u32", "cvta.to.global.u64"), int),
    **dict.fromkeys(("mad.wide.u32", "mad.lo.u64"), lambda a, b, c: a * b + c),
    "mul.wide.u32": operator.mul,
    "add.u64": operator.add,
    "setp.ge.u64": operator.ge,
}


def run_thread(registers, table, memory):
    def value(operand):
        return sum(int(term) if term.isdigit() else registers[term] for term in operand.split("+"))

    line = 0
    while CODE[line] != ["ret"]:
        match CODE[line]:
            case ["bra", label]:
                line = CODE.index([f"{label}:"])
            case [condition, "bra", label]:
                line = CODE.index([f"{label}:"]) if registers[condition.removeprefix("@")] else line
            case ["ld.param.u64", result, address]:
                (registers[result],) = struct.unpack_from("<Q", table, value(address) - TABLE_ADDRESS)
            case ["ld.global.v2.u64", low, high, address]:
                registers[low], registers[high] = struct.unpack_from("<2Q", memory, value(address))
            case ["st.global.v2.u64", address, low, high]:
                struct.pack_into("<2Q", memory, value(address), value(low), value(high))
            case [instruction, result, *operands] if instruction != ".reg":
                registers[result] = ARITHMETIC[instruction](*map(value, operands)) % (1 << 64)
        line += 1


def test_the_kernel_copies_the_rows_of_its_table_and_nothing_else():
    series = [(0, 2048, 208, 3, 256, 208), (3600, 1024, 16, 5, -64, 32), (1600, 3968, 64, 2, 64, -128)]
    table = b"".join(struct.pack("<6q", *each) for each in series)
    memory = bytearray(Random(0).randbytes(4096))
    expected = memory.copy()
    for target, source, size, rows, target_step, source_step in series:
        for row in range(rows):
            at = target + row * target_step
            expected[at : at + size] = memory[source + row * source_step :][:size]
    for x, y, thread in itertools.product(range(len(series)), range(5), range(4)):
        registers = {"table": TABLE_ADDRESS, "%ctaid.x": x, "%ctaid.y": y, "%tid.x": thread, "%ntid.x": 4}
        run_thread(registers, table, memory)
    assert memory == expected
