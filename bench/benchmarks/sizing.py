"""Measures the CPU and the memory from which docs/deploy/sizing.md sizes a deployment."""

import argparse
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from harness import command, machine
from harness.command import Options, Part
from harness.load import Target, drive, hold_locks
from harness.nodes import FAIR, await_grant, start_node, start_nodes
from harness.report import table
from harness.rounds import Figures, Rounds, tell
from servers.nodes import Node
from servers.processes import Process
from servers.topologies import Cluster, OneServer
from servers.wait import eventually

CLIENTS = 64
KEYS = 10_000
SAMPLE_S = 0.7
# A node that uses less than this share of a core has finished the checks of its new leases.
IDLE_SHARE = 0.05
SIZE_OF_NAMES = "local sum = 0 for _, key in ipairs(redis.call('keys', 'lockgate:leases:*')) do sum = sum + redis.call('memory', 'usage', key) end return sum"


@contextmanager
def _deploy(options: Options, nodes: int = 1, masters: int = 0) -> Iterator[Target]:
    """Without `masters`, the upstream is one server and no cluster."""
    with ExitStack() as cleanup:
        upstream = Cluster(cleanup, masters=masters) if masters else OneServer(cleanup)
        yield Target(start_nodes(cleanup, options.binary, upstream, nodes, arguments=FAIR), upstream.masters)


def _cost(options: Options, target: Target, clients: int = CLIENTS, keys: int = KEYS, rate: int = 0) -> Figures:
    """The CPU is that of one operation, which is half a pair."""
    rounds = Rounds(options.rounds, [0], lambda _: drive("lockgate", target, options.size(SAMPLE_S, 0.1), clients=clients, keys=keys, rate=rate))
    return {name: rounds.median(0, name) for name in ("rate", "pair_p95_us")} | {name: rounds.median(0, name) / 2 for name in ("front_us", "behind_us")}


def _cpu_cells(cost: Figures) -> tuple[str, str]:
    return f"{cost['front_us']:.1f}", f"{cost['behind_us']:.1f}"


def measure_costs(options: Options) -> str:
    rows = []
    for name, masters in (("one server", 0), ("cluster of 3", 3)):
        with _deploy(options, masters=masters) as target:
            full = _cost(options, target)
            half = _cost(options, target, rate=round(full["rate"] / 2))
        for load, cost in (("full", full), ("half", half)):
            rows.append((f"{name}, {load} load", f"{2 * cost['rate']:,.0f}", *_cpu_cells(cost), f"{cost['pair_p95_us'] / 1000:.1f}"))
    return table(("", "operations/s", "Lockgate, µs", "Redis, µs", "p95 of a pair, ms"), rows, "Cost of an operation")


def _await_idle(node: Process) -> None:
    def is_idle() -> bool:
        before_us = machine.cpu_us([node])
        time.sleep(1)
        return machine.cpu_us([node]) - before_us < IDLE_SHARE * 1e6

    # A lease is checked, and its name is stored, when it is a second old.
    time.sleep(1)
    eventually("the node is idle", is_idle, timeout_s=60)


def _with_held_locks(options: Options, count: int) -> Figures:
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup)
        [node] = start_nodes(cleanup, options.binary, upstream, 1, arguments=FAIR)
        hold_locks(node, range(count))
        _await_idle(node)
        name_bytes = upstream.masters[0].run("EVAL", SIZE_OF_NAMES, 0) / count
        return _cost(options, Target([node], upstream.masters)) | {"bytes": machine.memory_bytes(node, "VmRSS"), "name_bytes": name_bytes}


def _under_load(options: Options, nodes: int = 1, masters: int = 0, clients: int = CLIENTS, keys: int = KEYS) -> Figures:
    with _deploy(options, nodes, masters) as target:
        return _cost(options, target, clients, keys) | {"bytes": sum(machine.memory_bytes(node, "VmHWM") for node in target.front)}


def measure_growth(options: Options) -> str:
    clients = options.size([100, 1000, 10_000], [10, 20])
    nodes = options.size([1, 2, 8], [1, 2])
    held = {count: _with_held_locks(options, count) for count in options.size([10_000, 100_000, 1_000_000], [1000, 2000])}
    dimensions = {
        "held locks": held,
        "waiters for one key": {count: _under_load(options, clients=count, keys=1) for count in clients},
        "busy connections": {count: _under_load(options, clients=count, keys=1_000_000) for count in clients},
        "nodes": {count: _under_load(options, nodes=count) for count in nodes},
        "masters": {count: _under_load(options, masters=count) for count in options.size([1, 3, 10], [1])},
    }
    rows = []
    for name, points in dimensions.items():
        least = min(points)
        for count, point in points.items():
            each = f"{(point['bytes'] - points[least]['bytes']) / (count - least):,.0f}" if count > least else ""
            rows.append((name, f"{count:,}", *_cpu_cells(point), f"{point['bytes'] / 2**20:,.0f}", each))
    growth = table(("", "count", "Lockgate, µs", "Redis, µs", "nodes' memory, MiB", "bytes for each more"), rows, "Growth")
    return f"{growth}\n\nThe stored name of a 16-byte key takes {held[max(held)]['name_bytes']:.0f} bytes in Redis."


def _idle_row(options: Options, upstream: OneServer, nodes: list[Node]) -> tuple[str, ...]:
    def totals() -> tuple[float, ...]:
        stats = upstream.masters[0].info("stats")
        traffic = int(stats["total_net_output_bytes"]), int(stats["total_commands_processed"]) / len(nodes)
        return time.monotonic(), *traffic, machine.cpu_us(upstream.masters), machine.cpu_us(nodes) / len(nodes)

    # A node keeps its entry in the register for 5 s after its last grant.
    time.sleep(options.size(10, 0))
    before = totals()
    time.sleep(options.size(10, 1))
    seconds, *amounts = (now - earlier for now, earlier in zip(totals(), before, strict=True))
    output_bytes, commands, redis_us, node_us = (amount / seconds for amount in amounts)
    return str(len(nodes)), f"{output_bytes / 1000:,.0f}", f"{redis_us / 1e4:.1f}", f"{node_us / 1e4:.2f}", f"{commands:.1f}"


def measure_idle_nodes(options: Options) -> str:
    rows = []
    nodes: list[Node] = []
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup)
        for count in options.size([2, 12, 24, 48, 100], [2]):
            tell(f"{count} idle nodes")
            while len(nodes) < count:
                nodes.append(start_node(cleanup, options.binary, upstream))
                await_grant(nodes[-1])
            rows.append(_idle_row(options, upstream, nodes))
    return table(("nodes", "Redis' output, KB/s", "Redis, % of a core", "each node, % of a core", "each node's commands/s"), rows, "Idle nodes")


def main(parser: argparse.ArgumentParser) -> int:
    return command.run(parser, {"costs": Part(measure_costs), "growth": Part(measure_growth), "idle": Part(measure_idle_nodes)})
