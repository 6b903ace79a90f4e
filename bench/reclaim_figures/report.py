"""The tables of a run."""

from dataclasses import dataclass
from statistics import median

from lock_figures.report import table

from .holding import Holding
from .planned_failover import Pauses
from .recovery import Recovery

BEGIN = "<!-- reclaim: begin (written by bench/run reclaim; text outside these two marks is kept) -->"
END = "<!-- reclaim: end -->"


@dataclass(frozen=True)
class Results:
    """Each pair has the figure with reclaim, then the one without."""

    few: int
    many: int
    holding: tuple[Holding, Holding]
    few_restored: tuple[list[Recovery], list[Recovery]]
    many_restored: Recovery
    # By the command that starts the failover.
    planned: dict[str, Pauses]


def markdown(about: dict[str, str], results: Results) -> str:
    (on, off), many = results.holding, results.many_restored
    resume_ms = [1000 * median(one.first_grant_s for one in rounds) for rounds in results.few_restored]
    gets_ms = sorted(1000 * time_s for time_s in many.get_times_s)
    missing = results.many - many.restored + sum(results.few - one.restored for one in results.few_restored[0])
    pauses_ms = {name: (1000 * median(one.through_lockgate_s), 1000 * median(one.direct_s)) for name, one in results.planned.items()}
    targets = [
        *((f"ms by which {name} stops locking longer, {results.many:,} locks", 100, own - direct) for name, (own, direct) in pauses_ms.items()),
        ("bytes that a held lock costs a node", 300, on.bytes_per_lock),
        ("round trips that reclaim adds to an uncontended call", 0, round(on.round_trips_per_call - off.round_trips_per_call, 1) + 0.0),
        ("bytes that reclaim adds to a held lock", 200, on.bytes_per_lock - off.bytes_per_lock),
        ("upstream key reads that it adds to a lease", 1, round(on.reads_per_lock - off.reads_per_lock, 1)),
        (f"ms by which grants resume later, {results.few:,} locks", 300, resume_ms[0] - resume_ms[1]),
        (f"seconds to restore {results.many:,} locks", 8, many.first_grant_s),
        ("locks missing at the first grant", 0, missing),
    ]
    return "\n\n".join([
        f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}.",
        table("Targets", ("figure", "target", "measured", "reached"), [
            (figure, f"≤ {target}", f"{measured:.1f}", "yes" if measured <= target else "**no**") for figure, target, measured in targets
        ]),
        table(f"Holding {results.many:,} locks", ("", "reclaim", "`reclaim = false`"), [
            ("the node's memory per lock, bytes", *(f"{one.bytes_per_lock:.0f}" for one in results.holding)),
            ("upstream key reads per lock", *(f"{one.reads_per_lock:.2f}" for one in results.holding)),
            ("round trips per uncontended call", *(f"{one.round_trips_per_call:.2f}" for one in results.holding)),
            ("upstream commands per second afterwards", *(f"{one.idle_commands_per_s:.1f}" for one in results.holding)),
            ("bytes sent upstream per second afterwards", *(f"{one.idle_bytes_per_s:.0f}" for one in results.holding)),
        ]),
        table(f"The longest pause in a planned failover with {results.many:,} locks held", ("", "two nodes, ms", "Redis alone, ms"), [
            (name, *(f"{ms:.0f}" for ms in pair)) for name, pair in pauses_ms.items()
        ]),
        table("After an empty restart", ("", "reclaim", "`reclaim = false`"), [
            (f"first grant with {results.few:,} locks held, ms", *(f"{ms:.0f}" for ms in resume_ms)),
            (f"first grant with {results.many:,} locks held, s", f"{many.first_grant_s:.1f}", ""),
            ("a `GET` meanwhile, p50 / p99 / longest in ms", f"{median(gets_ms):.1f} / {gets_ms[len(gets_ms) * 99 // 100]:.1f} / {gets_ms[-1]:.1f}", ""),
        ]),
    ])
