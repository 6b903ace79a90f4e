"""Redis' instructions for commands on data, directly and through two nodes with `--fair '*'`."""

from dataclasses import dataclass
from pathlib import Path

from instruction_budgets import count
from lock_figures.wire import Client
from side_by_side import servers
from side_by_side.tell import tell

from . import nodes
from .loads import COUNTER_SCRIPT, LOADS, Load

WARM_UP_ROUNDS = 200
# Enough to make the periodic work of Redis and the nodes a small part of a count.
ROUNDS = 5_000


@dataclass(frozen=True)
class Cost:
    """Instructions per command."""

    load: Load
    direct: float
    through_nodes: float


def measure(binary: Path) -> list[Cost]:
    return [Cost(*row) for row in zip(LOADS, _count_loads(binary, through_nodes=False), _count_loads(binary, through_nodes=True))]


def _count_loads(binary: Path, through_nodes: bool) -> list[float]:
    with servers.Field(binary) as field:
        redis = field.start_redis("--hz", "1", under=count.under_callgrind(field.folder, "Redis"))
        targets = [node.target for node in nodes.start(field, redis, nodes.FAIR)] if through_nodes else [redis, redis]
        clients = [Client(target) for target in targets]
        for client in clients:
            client.text(b"SCRIPT", b"LOAD", COUNTER_SCRIPT)
        counts = []
        for load in LOADS:
            for number in range(WARM_UP_ROUNDS):
                load.run_round(clients, number)
            count.control("zero", {"Redis": redis})
            commands = sum(load.run_round(clients, WARM_UP_ROUNDS + number) for number in range(ROUNDS))
            count.control("dump", {"Redis": redis})
            counts.append(count.take_total(field.folder, "Redis", None) / commands)
            tell(f"{load.label}, {'through two nodes' if through_nodes else 'directly'}: {counts[-1]:,.0f} instructions")
        return counts
