"""The tables of a run."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from lock_figures.report import table

from .holding import Holding
from .messages import Messages
from .orderly_stop import Stop
from .planned_failover import Pauses
from .recovery import Recovery
from .resharding import Method, Resharding
from .takeover import Takeover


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


def marks(part: str) -> tuple[str, str]:
    """The lines of the docs between which a part's tables stand."""
    return f"<!-- {part}: begin (written by bench/run reclaim; text outside these two marks is kept) -->", f"<!-- {part}: end -->"


def header(about: dict[str, str]) -> str:
    return f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}."


def _targets_table(targets: Sequence[tuple[str, int, float]]) -> str:
    return table("Targets", ("figure", "target", "measured", "reached"), [
        (figure, f"≤ {target}", f"{measured:.1f}", "yes" if measured <= target else "**no**") for figure, target, measured in targets
    ])


def resharding_tables(moves: int, results: dict[Method, Resharding]) -> str:
    def errors(one: Resharding) -> str:
        return ", ".join(f"{count} {kind}" for kind, count in one.errors.most_common()) or "0"

    return "\n\n".join([
        _targets_table([
            ("client errors in a resharding", 0, sum(one.errors.total() for one in results.values())),
            ("ms for which a move stops a slot's locks", 100, 1000 * max(one.longest_pause_s for one in results.values())),
        ]),
        table(f"{moves} slot moves under lock traffic", ("", "client errors", "longest pause, ms", "before the moves, ms"), [
            (str(method), errors(one), f"{1000 * one.longest_pause_s:.0f}", f"{1000 * one.longest_calm_pause_s:.0f}") for method, one in results.items()
        ]),
    ])


def messages_tables(results: dict[tuple[int, bool], Messages]) -> str:
    """A key of `results` has the number of nodes, and whether one of them is dead."""
    return "\n\n".join([
        _targets_table([("messages that a recovery adds for each node", 20, max(one.added_per_node for one in results.values()))]),
        table("Messages of each node in a recovery", ("nodes", "messages", "without the usual heartbeats", "seconds counted"), [
            (f"{count}{', one dead' if has_dead_node else ''}", f"{one.per_node:.1f}", f"{one.added_per_node:.1f}", f"{one.duration_s:.1f}")
            for (count, has_dead_node), one in results.items()
        ]),
    ])


def stop_tables(count: int, usual: Stop, after_recovery: Stop) -> str:
    stops = (usual, after_recovery)
    return "\n\n".join([
        _targets_table([("locks that are unprotected after an orderly stop", 0, sum(one.unprotected for one in stops))]),
        table(f"The orderly stop of a node with {count:,} locks", ("", "no recovery before", "just after a recovery"), [
            ("seconds", *(f"{one.duration_s:.2f}" for one in stops)),
            ("locks unprotected afterwards", *(f"{one.unprotected:,}" for one in stops)),
        ]),
    ])


def takeover_tables(key_count: int, few: tuple[int, Takeover], many: tuple[int, Takeover]) -> str:
    """Each pair has the number of locks first."""
    runs = (few, many)
    return "\n\n".join([
        _targets_table([
            *((f"seconds until a crashed node's {count:,} locks are protected", target, one.duration_s) for (count, one), target in ((few, 10), (many, 20))),
            ("locks that are unprotected after a takeover", 0, sum(one.unprotected for _, one in runs)),
        ]),
        table(f"The crash of a node, among {key_count:,} keys", ("", *(f"{count:,} locks" for count, _ in runs)), [
            ("seconds until its locks are protected", *(f"{one.duration_s:.1f}" for _, one in runs)),
            ("locks unprotected afterwards", *(f"{one.unprotected:,}" for _, one in runs)),
            ("Redis' memory for a stored name, bytes", *(f"{one.name_bytes_per_lock:.0f}" for _, one in runs)),
        ]),
    ])


def reclaim_tables(results: Results) -> str:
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
        _targets_table(targets),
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
