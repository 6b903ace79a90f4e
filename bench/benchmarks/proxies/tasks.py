"""Many tasks on one connection of a real client, beside the same client directly on the servers."""

import functools
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import NamedTuple

from harness.command import Options
from harness.load import Target, start_generator
from harness.machine import ROOT
from harness.nodes import RELEASE_SCRIPT
from harness.report import judged, table
from harness.rounds import Figures, Rounds, tell

from .routes import DISTANCE_MS, LOCKGATE, Place, Routes


class Load(NamedTuple):
    name: str
    lock: str
    lease_ms: int
    # On one server, and on a cluster.
    goals: tuple[float, float]


# Each takes a port, `server` or `cluster`, the number of tasks, the kind of lock, its lease and the script that releases a library's lock. It
# prints a line when it is ready, and answers a number of seconds with what it has done in that time.
CLIENTS: dict[str, Sequence[object]] = {
    "ioredis": ["node", ROOT / "bench/applications/tasks.mjs"],
    "rueidis": [ROOT / "target/drivers/go/lock-driver", "--tasks"],
}
LOADS = [
    Load("only data", "none", 0, (0.85, 0.85)),
    Load("a library's lock", "library", 9000, (0.85, 0.4)),
    Load("`LOCK.ACQUIRE` for 9 s", "native", 9000, (0.85, 0.4)),
    Load("`LOCK.ACQUIRE` for 10 minutes", "native", 600_000, (0.7, 0.4)),
]
PLACES = (Place("one server", is_distant=True), Place("cluster", is_cluster=True, is_distant=True))
DIRECT = "direct"
TASKS = 50
WARM_UP_S = 0.7


def _sample(options: Options, routes: Routes, command: Sequence[object], load: Load, route: str) -> Figures:
    if route == DIRECT:
        topology = "cluster" if len(routes.direct_ports) > 1 else "server"
        arguments = [routes.direct_ports[0], topology, TASKS, "library" if load.lock == "native" else load.lock]
    else:
        arguments = [routes.port_for(LOCKGATE), "server", TASKS, load.lock]
    target = Target(routes.front(LOCKGATE), routes.upstream.masters)
    with start_generator([*command, *arguments, load.lease_ms, RELEASE_SCRIPT]) as driver:
        time.sleep(WARM_UP_S)
        before = target.cpu_us()
        found = driver.ask(str(options.size(1.0, 0.2)))
        return {"rate": found["passes"] / found["seconds"], **target.cpu_since(before, max(found["passes"], 1))}


def measure(options: Options) -> str:
    """`--match` selects loads, clients, places or all of them."""
    rows: dict[Load, list[str]] = {load: [] for load in [load for load in LOADS if options.selects(load.name)] or LOADS}
    clients = [client for client in CLIENTS if options.selects(client)] or list(CLIENTS)
    places = [place for place in PLACES if options.selects(place.name)] or PLACES
    for place in places:
        with ExitStack() as cleanup:
            routes = Routes(cleanup, options, place)
            for client in clients:
                for load, cells in rows.items():
                    rounds = Rounds(options.rounds, (LOCKGATE, DIRECT), functools.partial(_sample, options, routes, CLIENTS[client], load))
                    ratio = rounds.ratio(LOCKGATE, DIRECT, "rate")
                    costs = f"{rounds.median(LOCKGATE, 'front_us'):.0f} + {rounds.median(LOCKGATE, 'behind_us'):.0f} µs"
                    tell(f"{place.name}, {client}, {load.name}: {ratio:.2f} of {rounds.median(DIRECT, 'rate'):.0f}/s; {costs}")
                    cells.append(judged(ratio, ratio >= load.goals[place.is_cluster]))
    head = ("", "goals", *(f"{client}, {place.name}" for place in places for client in clients))
    lines = ((load.name, "{}; {}".format(*load.goals), *cells) for load, cells in rows.items())
    return table(head, lines, f"Rate ÷ that directly on the servers, {DISTANCE_MS} ms away")
