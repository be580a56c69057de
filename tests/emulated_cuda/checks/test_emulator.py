"""The emulator notices the faults that it is there to find."""

from __future__ import annotations

import pytest
import torch

from emulated_cuda.ptx.machine import Kernel

pytestmark = pytest.mark.gpu

ROTATION = """
.visible .entry rotate(.param .u64 rotate_param_0) .reqntid 64 {
    ld.param.b64 %rd1, [rotate_param_0];
    mov.u32 %r1, %tid.x;
    mad.wide.u32 %rd2, %r1, 4, %rd1;
    add.s32 %r2, %r1, 1;
    and.b32 %r2, %r2, 63;
    mad.wide.u32 %rd3, %r2, 4, %rd1;
    setp.lt.u32 %p1, %r1, 32;
    setp.lt.u32 %p2, %r1, 5;
    ld.global.b32 %r3, [%rd3];
    bar.sync 0;
    st.global.b32 [%rd2], %r3;
    ret;
}
"""
"""x[i] <- x[(i + 1) % 64], in place, by two warps."""


def rotated(ptx: str, programs: int = 1) -> list[int]:
    x = torch.arange(64, dtype=torch.int32, device="cuda")
    Kernel(ptx).launch([x.data_ptr()], programs)
    return x.tolist()


def test_a_correct_kernel_runs() -> None:
    assert rotated(ROTATION) == [*range(1, 64), 0]


@pytest.mark.parametrize(
    ("right", "wrong", "fault"),
    [
        ("bar.sync 0;", "", "race"),
        ("%r2, 63", "%r2, 127", "illegal address, PTX line 11"),
        ("[%rd3]", "[%rd3+-2]", "misaligned address"),
        ("ret;", "@%p1 bar.sync 0; ret;", "warps wait at different barriers"),
        ("ret;", "@%p2 bar.sync 0; ret;", "a warp diverges"),
        ("ld.global.b32 %r3, [%rd3]", "ld.shared.b32 %r3, [0]", "bad address in shared memory"),
        ("add.s32", "add.f32", "PTX instruction add.f32"),
    ],
)
def test_a_wrong_kernel_is_reported(right: str, wrong: str, fault: str) -> None:
    with pytest.raises(RuntimeError, match=fault):
        rotated(ROTATION.replace(right, wrong))


def test_programs_that_share_memory_race() -> None:
    with pytest.raises(RuntimeError, match="race"):
        rotated(ROTATION, programs=2)


def test_devices_do_not_mix_and_new_memory_is_not_zero() -> None:
    x = torch.empty(3, device="cuda")
    assert x.isnan().all()
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="same device"):
            x + torch.ones(3, device=other)


def test_a_graph_runs_nothing_until_it_is_replayed_and_freezes_python() -> None:
    x, step, graph = torch.zeros(2, device="cuda"), torch.tensor(1.0), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        x.copy_(x + step)
    assert x.tolist() == [0, 0]
    step += 100
    graph.replay()
    graph.replay()
    assert x.tolist() == [2, 2]
    del x
    with pytest.raises(RuntimeError, match="freed after its capture"):
        graph.replay()


def test_a_capture_may_not_wait_for_the_device() -> None:
    x, stream = torch.zeros((), device="cuda"), torch.cuda.current_stream()
    with (
        pytest.raises(RuntimeError, match="not permitted"),
        torch.cuda.graph(torch.cuda.CUDAGraph()),
    ):
        x.item()
    torch.cuda.set_stream(stream)
