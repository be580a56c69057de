"""Momentum Tracking, whose experiments need a GPU."""

from published_papers.paper import Paper

PAPER = Paper(
    name="Momentum Tracking",
    authors="Takezawa et al. 2023",
    url="https://arxiv.org/abs/2209.15505",
    suites=("momentum_tracking_2023",),
    state="runs",
    missing="The authors' random erasing of patches is missing.",
)
