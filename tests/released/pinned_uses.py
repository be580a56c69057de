"""The ways to use the folder of a release, by name. An earlier release may lack some of them."""

import pinned_benchmark as benchmark
import pinned_climbs as climbs
import pinned_pickles as pickles
import pinned_real_nodes as real_nodes
import pinned_results as results

USES = {
    use.__name__: use
    for use in (
        *(results.finished, results.half_finished, results.mixings),
        *(results.convex_folder, results.convex_anew, results.networks),
        *(results.kept_models, results.node_checkpoints, results.own_module),
        *(results.budgets_folder, results.budgets_anew, results.machines),
        *(benchmark.search_spaces, benchmark.tasks, benchmark.ranking_folder),
        *(pickles.budget_pickles, pickles.climb_pickles),
        *(results.clocks, results.more_node_checkpoints, climbs.climb_folder, climbs.short_trials),
        *(benchmark.shipped_scores, benchmark.own_task_folder),
        *(real_nodes.measured_files, real_nodes.launch_checkpoint),
    )
}
