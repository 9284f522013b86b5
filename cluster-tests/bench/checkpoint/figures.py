"""The samples of a run, and the medians and ratios that follow from them."""

from collections import defaultdict
from dataclasses import dataclass, field
from statistics import median

# Each ratio: the figure that is measured, and the figure that it is divided by.
RATIOS = {
    "frozen_ratio_small": ("frozen_small_ms", "runc_checkpoint_small_ms"),
    "frozen_ratio_1gib": ("frozen_1gib_ms", "runc_checkpoint_1gib_ms"),
    "durable_ratio_1gib": ("durable_1gib_ms", "runc_checkpoint_beside_cluster_ms"),
    "restore_ratio_small": ("restore_small_ms", "runc_restore_small_ms"),
    "restore_ratio_1gib": ("restore_1gib_ms", "runc_restore_1gib_ms"),
    "read_all_ratio_1gib": ("read_all_1gib_ms", "runc_read_all_1gib_ms"),
    "fork_ratio_500mb": ("fork_500mb_ms", "runc_fork_500mb_ms"),
    "fork_after_turn_ratio_500mb": ("fork_after_turn_500mb_ms", "runc_fork_500mb_ms"),
    "forks_32_ratio": ("forks_32_ms", "runc_restore_500mb_ms"),
    "forks_32_memory_ratio": ("forks_32_memory_bytes", "parent_memory_bytes"),
    "ready_fork_ratio": ("ready_fork_ms", "ready_fork_first_ms"),
    "ready_rollback_ratio": ("ready_rollback_ms", "ready_rollback_first_ms"),
    "create_ratio": ("create_ms", "runc_run_ms"),
    "create_first_ratio": ("create_first_ms", "runc_run_ms"),
    "cold_image_ratio": ("cold_image_ms", "tar_x_ms"),
    **{
        f"workspace_{name}_ratio": (f"workspace_{name}_large_ms", f"workspace_{name}_small_ms")
        for name in ("rollback", "fork", "restore", "cold_restore", "row")
    },
    "workspace_work_ratio": ("workspace_work_restored_ms", "workspace_work_never_restored_ms"),
    "workspace_learned_work_ratio": (
        "workspace_work_learned_ms",
        "workspace_work_never_restored_ms",
    ),
    "group_fork_ratio": ("group_fork_ms", "group_start_ms"),
    "group_clean_turn_ratio": ("group_clean_turn_three_ms", "group_clean_turn_one_ms"),
    "volume_attach_ratio": ("volume_attach_large_ms", "volume_attach_small_ms"),
    "untouched_turn_ratio": ("untouched_turn_worst_ms", "dumped_turn_worst_ms"),
    # Speeds, so here more is better.
    "upload_ratio": ("upload_mb_per_s", "synced_copy_mb_per_s"),
    "idle_turn_speedup_postgres": ("idle_turn_postgres_before_ms", "idle_turn_postgres_ms"),
    "idle_turn_speedup_vite": ("idle_turn_vite_before_ms", "idle_turn_vite_ms"),
    "idle_turn_speedup_chromium": ("idle_turn_chromium_before_ms", "idle_turn_chromium_ms"),
}


@dataclass
class Figures:
    samples: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    notes: list[str] = field(default_factory=list)

    def add(self, name: str, sample: float) -> None:
        self.samples[name].append(sample)

    def compute_medians(self) -> dict[str, float]:
        return {name: round(median(values), 2) for name, values in self.samples.items()}

    def compute_ratios(self) -> dict[str, float | None]:
        """A ratio whose part did not run is None."""
        medians = self.compute_medians()
        return {
            name: round(medians[a] / medians[b], 4) if a in medians and medians.get(b) else None
            for name, (a, b) in RATIOS.items()
        }

    def format_table(self) -> str:
        lines = [f"{'figure':<46}{'median':>14}{'lowest':>14}{'highest':>14}{'samples':>9}"]
        for name, values in self.samples.items():
            columns = "".join(f"{x:>14.1f}" for x in (median(values), min(values), max(values)))
            lines.append(f"{name:<46}{columns}{len(values):>9}")
        lines.append("")
        for name, ratio in self.compute_ratios().items():
            if ratio is not None:
                lines.append(f"{name:<46}{ratio:>14.3f}  {' / '.join(RATIOS[name])}")
        return "\n".join([*lines, *self.notes])
