"""The tables of a run, and the sizing model."""

import math

from lock_figures.report import table, verdict_table
from side_by_side.targets import Verdict

from .capacity import Capacity
from .deployment import Cost
from .growth import CONTENDED, Point
from .idle_nodes import IdleCost

BEGIN = "<!-- sizing: begin (written by bench/run scale; text outside these two marks is kept) -->"
END = "<!-- sizing: end -->"
RATES = (50_000, 150_000, 1_000_000)
UTILIZATION = 0.5
MIB = 1 << 20


def _cores(rate: int, cpu_us: float) -> int:
    return math.ceil(rate * cpu_us / 1e6 / UTILIZATION)


def _needs(rate: int, on_server: Cost, on_cluster: Cost) -> str:
    if _cores(rate, on_server.masters_us) == 1:
        return f"{_cores(rate, on_server.nodes_us)} / one server"
    return f"{_cores(rate, on_cluster.nodes_us)} / {_cores(rate, on_cluster.masters_us)} masters"


def _cost_row(label: str, cost: Cost) -> tuple[str, ...]:
    return label, f"{cost.per_s:,.0f}", f"{cost.nodes_us:.1f}", f"{cost.masters_us:.1f}", f"{cost.pair_p95_us / 1000:.1f}" if cost.pair_p95_us else ""


def _cpu_ratio(point: Point, first: Point) -> float:
    return (point.cost.nodes_us + point.cost.masters_us) / (first.cost.nodes_us + first.cost.masters_us)


def _growth_row(name: str, point: Point, first: Point) -> tuple[str, ...]:
    cost, added = point.cost, point.count - first.count
    ratio = _cpu_ratio(point, first)
    each = f"{(point.node_bytes - first.node_bytes) / added:,.0f}" if added else ""
    return name, f"{point.count:,}", f"{cost.nodes_us:.1f}", f"{cost.masters_us:.1f}", f"{ratio:.2f}", f"{point.node_bytes / MIB:,.0f}", each


def contention_verdict(growth: dict[str, list[Point]]) -> Verdict:
    first, *_, last = growth[CONTENDED]
    return Verdict.at_most(f"CPU for a contended key with {last.count} nodes ÷ with one", 1.5, _cpu_ratio(last, first))


def growth_table(growth: dict[str, list[Point]]) -> str:
    head = ("", "count", "Lockgate, µs", "Redis, µs", "both ÷ first row", "nodes' memory, MiB", "bytes for each more")
    return table("Growth, measured", head, [_growth_row(name, point, points[0]) for name, points in growth.items() for point in points])


def idle_table(costs: list[IdleCost]) -> str:
    rows: list[tuple[str, ...]] = [
        (str(cost.nodes), f"{cost.output_bytes_per_s / 1000:,.0f}", f"{100 * cost.redis_cores:.1f}", f"{100 * cost.cores_per_node:.2f}") for cost in costs
    ]
    return table("Idle nodes, measured", ("nodes", "Redis' output, KB/s", "Redis, % of a core", "each node, % of a core"), rows)


def markdown(about: dict[str, str], capacities: tuple[Capacity, Capacity], growth: dict[str, list[Point]], idle: list[IdleCost]) -> str:
    server, cluster = capacities
    costs = [
        _cost_row(f"{name}, {load}", cost)
        for name, found in (("one server", server), ("cluster of 3", cluster))
        for load, cost in (("full load", found.full_load), ("half load", found.half_load), ("pipelined", found.pipelined))
    ]
    needs: list[tuple[str, ...]] = [(f"{rate:,}", _needs(rate, server.half_load, cluster.half_load), _needs(rate, server.pipelined, cluster.pipelined)) for rate in RATES]
    return "\n\n".join([
        f"{about['cpu']}, {about['memory']}, {about['system']}.\nLockgate at commit {about['commit']}.",
        verdict_table([
            Verdict.at_most("pipelined acquire, cluster ÷ one server: Lockgate", 1.5, cluster.pipelined.nodes_us / server.pipelined.nodes_us),
            Verdict.at_most("the same in Redis", 1.5, cluster.pipelined.masters_us / server.pipelined.masters_us),
            contention_verdict(growth),
            Verdict.at_most(f"Redis' output to {idle[-1].nodes} idle nodes, MB/s", 1, idle[-1].output_bytes_per_s / 1e6),
        ]),
        table("Cost of an operation, measured", ("", "operations/s", "Lockgate, µs", "Redis, µs", "p95 of a pair, ms"), costs),
        table("Lockgate's cores / upstream, extrapolated", ("operations/s", "one call at a time", "pipelined"), needs),
        growth_table(growth),
        idle_table(idle),
    ])
