"""Prepares a user's step, optimiser, compressor and mixing rule for real nodes."""

from __future__ import annotations

import torch

from teleport_bench.compressors.packing import pack_sample
from teleport_bench.core.registry import of_this_package
from teleport_bench.engine.seeded_steps import SeededSteps
from teleport_bench.spec.run import Run
from teleport_bench.steps.facts import StepFacts


def seeded_steps_of(run: Run, facts: StepFacts, n_processes: int) -> SeededSteps:
    """Check the user's code of a run on real nodes, and return what seeds its random numbers.

    Raises:
        UserError: If the messages of its compressor do not have the size that it declares, or
            if it may compute something else than in a simulation.
    """
    cpu = torch.device("cpu")
    if not run.has_users_code:
        return SeededSteps(None, cpu)
    compressor = run.algorithm.compressor
    if compressor and not of_this_package(type(compressor)):
        # a message of an unexpected size would abort the receiving process
        pack_sample(compressor, run.problem.n_params)
    code = run.users_code(facts)
    if n_processes > 1:
        code.check_divisible()
    return SeededSteps(run.spec.seed if code.may_draw else None, cpu)
