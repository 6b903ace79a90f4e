"""Redis' instructions for a free lock and its release, directly and through two nodes with `--fair '*'`."""

import itertools
from pathlib import Path

from data_figures import nodes
from instruction_budgets import count
from side_by_side import servers
from side_by_side.targets import Verdict
from side_by_side.tell import tell

from . import closed_loops, free_locks, least_scripts
from .wire import Client

# Instructions per lock and release, by load and by number of connections.
Found = dict[str, dict[str, float]]

DIRECT = "a library's lock directly"
LIBRARY = "a library's lock"
NATIVE = "`LOCK.ACQUIRE … WAIT` and `LOCK.RELEASE`"
LEAST = "the least scripts for such a lock, directly"
CONNECTIONS = (20, 64)
# Each of the two nodes has one batch in flight while it fills the next.
BATCHES_IN_PROGRESS = 4
WARM_UP_LOCKS = 200
RATIOS_MAX = {(LIBRARY, "20"): 1.3, (NATIVE, "20"): 1.6, (NATIVE, "64"): 1.6}
HEAD = ("", *(title for connections in CONNECTIONS for title in (f"{connections} connections", "÷ directly")))


def measure(binary: Path, locks: int, profiles: Path | None) -> Found:
    with servers.Field(binary) as field:
        redis = field.start_redis("--hz", "1", under=count.under_callgrind(field.folder, "Redis"))

        def count_load(name: str, new_lock: free_locks.NewLock, targets: list[servers.Target]) -> dict[str, float]:
            counts = {}
            for connections in CONNECTIONS:
                clients = [free_locks.connect(targets[number % len(targets)]) for number in range(connections)]
                _take_locks(clients, new_lock, WARM_UP_LOCKS)
                count.control("zero", {"Redis": redis})
                _take_locks(clients, new_lock, locks)
                count.control("dump", {"Redis": redis})
                profile = profiles and profiles / f"{new_lock.__name__}-{connections}{'-direct' if name == DIRECT else ''}"
                counts[str(connections)] = count.take_total(field.folder, "Redis", profile) / locks
                tell(f"instructions  {name}, {connections} connections: {counts[str(connections)]:,.0f}")
                for client in clients:
                    client.close()
            return counts

        def count_least(connections: int) -> float:
            client = Client(redis)
            calls = least_scripts.exchanges(client, locks, connections // BATCHES_IN_PROGRESS)
            count.control("zero", {"Redis": redis})
            closed_loops.run({client: calls})
            count.control("dump", {"Redis": redis})
            client.close()
            return count.take_total(field.folder, "Redis", None) / locks

        # These come first, so that they include none of the nodes' periodic commands.
        direct = count_load(DIRECT, free_locks.of_library, [redis])
        least = {str(connections): count_least(connections) for connections in CONNECTIONS}
        both = [node.target for node in nodes.start(field, redis, nodes.FAIR)]
        return {DIRECT: direct, LIBRARY: count_load(LIBRARY, free_locks.of_library, both), NATIVE: count_load(NATIVE, free_locks.native, both), LEAST: least}


def _take_locks(clients: list[Client], new_lock: free_locks.NewLock, locks: int) -> None:
    """The clients draw from one supply, so all are busy until the end."""
    supply = iter([new_lock() for _ in range(locks)])
    closed_loops.run({client: itertools.chain.from_iterable(supply) for client in clients})


def judge(found: Found) -> list[Verdict]:
    return [
        Verdict.at_most(f"Redis' instructions for {name} ÷ {DIRECT}, {connections} connections", most, found[name][connections] / found[DIRECT][connections])
        for (name, connections), most in RATIOS_MAX.items()
    ]


def rows(found: Found) -> list[tuple[str, ...]]:
    return [
        (name, *(cell for connections, instructions in counts.items() for cell in (f"{instructions:,.0f}", f"{instructions / found[DIRECT][connections]:.2f}")))
        for name, counts in found.items()
    ]
