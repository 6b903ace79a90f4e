"""The tables of a run. A figure that misses its target is bold."""

from lock_figures.report import table
from side_by_side import machine
from side_by_side.memory import MIB

from . import listing
from .instructions import Cost
from .nodes import Rules

BEGIN = "<!-- data: begin (written by bench/run data; text outside these two marks is kept) -->"
END = "<!-- data: end -->"
# Memory counts as fixed if twice the keys add no more than the allocator's noise.
ADDED_MIB_MAX = 2
LISTED_WITHIN_S = 1


def header(about: dict[str, str]) -> str:
    redis = machine.first_line("redis-server", "--version").split()[2].removeprefix("v=")
    return f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}; Redis {redis}."


def instructions_table(costs: list[Cost]) -> str:
    def row(cost: Cost) -> tuple[str, ...]:
        ratio = cost.through_nodes / cost.direct
        judged = _judged(f"{ratio:.2f}", ratio <= cost.load.ratio_max)
        return cost.load.label, f"{cost.direct:,.0f}", f"{cost.through_nodes:,.0f}", judged, f"≤ {cost.load.ratio_max}"

    return table("Redis' instructions per command", ("", "direct", "through two nodes", "÷ direct", "target"), [row(cost) for cost in costs])


def memory_table(growth: dict[int, int]) -> str:
    fewer_mib, more_mib = (size / MIB for size in growth.values())
    added = _judged(f"{more_mib - fewer_mib:.1f}", more_mib - fewer_mib <= ADDED_MIB_MAX)
    return table("A node's memory for data keys, MiB", ("", *(f"{keys:,} keys" for keys in growth), "difference", "target"), [
        ("growth", f"{fewer_mib:.1f}", f"{more_mib:.1f}", added, f"≤ {ADDED_MIB_MAX}"),
    ])


def listing_table(by_rules: dict[Rules, listing.Listing]) -> str:
    found = by_rules.values()
    return table(f"Listing {listing.LOCKS} locks beside {listing.CACHE_KEYS:,} cache keys", ("", *(rules.label for rules in by_rules), "target"), [
        ("`/api/locks` has returned them, s", *(_seconds(one.api_s) for one in found), f"≤ {LISTED_WITHIN_S}"),
        ("`lockgate top` shows them, s", *(_seconds(one.top_s) for one in found), f"≤ {LISTED_WITHIN_S}"),
        (f"Redis' commands in {listing.DASHBOARD_S} s of an open dashboard", *(f"{one.dashboard_commands:,}" for one in found), ""),
        ("Redis' CPU meanwhile, s", *(f"{one.dashboard_redis_cpu_s:.1f}" for one in found), ""),
        ("locks that the dashboard then shows", *(_judged(f"{one.dashboard_rows:,}", one.dashboard_rows == listing.LOCKS) for one in found), f"{listing.LOCKS}"),
        (f"idle times reset, of {listing.SAMPLED_KEYS:,}", *(_judged(f"{one.idle_times_reset:,}", not one.idle_times_reset) for one in found), "0"),
    ])


def _seconds(elapsed_s: float | None) -> str:
    return _judged(f"> {listing.GIVE_UP_S}", False) if elapsed_s is None else _judged(f"{elapsed_s:.3f}", elapsed_s <= LISTED_WITHIN_S)


def _judged(figure: str, meets_target: bool) -> str:
    return figure if meets_target else f"**{figure}**"
