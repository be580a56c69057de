"""What differs from the pins on purpose: the start of each line that a test prints, and its reason.

Each entry needs its upgrade step or its correction in CHANGELOG.md. An entry that matches no
difference fails its test.
"""

RETIRED = "The tasks of version 1, and of version 2 except the case studies, gave misleading ranks."
FIRST_TASKS = """quadratic quadratic_256 logistic mnist_fast_links cifar10 fashion_homogeneous
fashion_slow_links fashion_slow_machines language"""
SECOND_TASKS = """quadratic quadratic_256 quadratic_torus logistic logistic_ring fashion_irregular
fashion_slow_links fashion_slow_machines"""
WIDENED = """ad_psgd_async choco_sgd deep_squeeze demo diloco eager_diloco momentum_tracking moshpit
motef noloco proxskip relaysgd streaming_diloco"""

ONE_HOP = "Bytes counted a teleport in two hops, although the run makes one."
TELEPORTING = """teleportation; ahead; compressed; adamw; dirichlet; stays; paper; epochs;
own_holders; ending; accumulate, tokens; teleportation_ahead, momentum; float64 sampled_aggregator;
float64 teleportation, all"""

ONE_LOCAL_STEP = "TELEPORTATION's one local step was printed as none."

CHANGED: dict[str, str] = {
    **dict.fromkeys(
        (
            "ALGORITHMS ad_psgd_async.exchange: default",
            "DATA hub.validation: default",
            "OPTIMIZERS muon.hidden_only: default",
            "PROBLEMS quadratic.draw_optimum: default",
            "suite.tune[].runners_up: default",
            "suite.tune[].strategy: default",
            "teleport_bench.Network keys.all_reduce: default",
            "teleport_bench.Network keys.form: default",
            "teleport_bench.Node(form): default",
            "command launch --form: default",
            "command measure --form: default",
        ),
        "The default is what we recommend. The pinned programs write out the earlier one.",
    ),
    **dict.fromkeys(
        (
            "teleport_bench.Suite.candidates:",
            "teleport_bench.Suite.depends_on_candidates:",
            "teleport_bench.Suite.with_candidates:",
            "teleport_bench.Suite.from_source(candidates):",
            "teleport_bench.Suite.from_source(tuning_rules):",
        ),
        "They offered the faulty rules of earlier releases as options.",
    ),
    **{
        f"command {command} --deterministic: default": "Runs on CUDA are repeatable by default."
        for command in ("run", "tune", "rank")
    },
    **{f"programs, run {run.strip()}, bytes_": ONE_HOP for run in TELEPORTING.split(";")},
    "programs, ignored_setting, ignored:": "A record would state a momentum that had no effect.",
    "programs, convex_anew, gap.csv, row 3, algorithm.local_steps:": ONE_LOCAL_STEP,
    **{
        f"programs, search_spaces, {method}:": "A method has one space, that of the local search."
        for method in WIDENED.split()
    },
    "teleport_bench.Algorithm.tb_gossips_momentum:": "It is read from the step.",
    **{
        f"{place}{task}-v1:": RETIRED
        for place in ("suite name leaderboard/", "programs, tasks, ")
        for task in FIRST_TASKS.split()
    },
    **{
        f"{place}{task}-v2:": RETIRED
        for place in (
            "suite name leaderboard/",
            "programs, tasks_v2, ",
            "programs, shipped_scores, ",
        )
        for task in SECOND_TASKS.split()
    },
}
"""What programs get otherwise than from the latest release. A new release empties it."""

CORRECTED: dict[str, str] = {
    "588b8d65, blocks_folder, ratio.csv, ('base (degree 1)',": "CSV files call this graph base-2.",
    **{
        f"{release}, launch_checkpoint, gap.csv, row 0, bytes_per_node_mean:": ONE_HOP
        for release in ("588b8d65", "fa1aa09f")
    },
    **{
        f"{release}, convex_folder, {step}, gap.csv, row 3, algorithm.local_steps:": ONE_LOCAL_STEP
        for release in ("a7cd79ad", "9f1a6881")
        for step in ("reported again", "merged")
    },
    **dict.fromkeys(
        (
            "a7cd79ad, convex_folder, reported again, gap.csv, row 2, time_mean:",
            "a7cd79ad, convex_folder, merged, gap.csv, row 2, time_mean:",
            "a7cd79ad, convex_folder, time, without the files, 2:",
        ),
        "SCAFFOLD's two vectors were charged two round trips, although they travel together.",
    ),
    **{
        f"9f1a6881, ranking_folder, {part}:": f"It cannot be ranked again. {RETIRED}"
        for part in ("stored", "anew", "files")
    },
}
"""What is computed from stored records, and was wrong or is no longer computed."""
