"""Each kind of traffic in each set-up."""

import functools
import itertools
import json
import time
from contextlib import ExitStack

from harness.command import Options
from harness.load import Target, driver_path, start_generator
from harness.report import judged, table
from harness.rounds import Figures, Rounds, tell

from .kinds import KINDS, SCRIPTS, Kind, one_by_one
from .routes import (
    DISTANCE_MS,
    HAPROXY,
    LOCKGATE,
    PASSWORD,
    ROUTES,
    USER,
    Place,
    Routes,
)

# Each place, with its numbers of clients.
SET_UPS = {
    Place("near"): (1, 24, 250),
    Place(f"{DISTANCE_MS} ms", is_distant=True): (24, 250),
    Place("passwords", has_passwords=True): (24,),
    Place("cluster", is_cluster=True): (24, 250),
    Place(f"cluster, {DISTANCE_MS} ms", is_cluster=True, is_distant=True): (24,),
}
WARM_UP_S = 0.1
SAMPLE_S = 0.3
# Each sample has new keys, since it stops wherever its clients happen to be.
_tags = (f"{{{number}}}" for number in itertools.count())


def _sample(routes: Routes, place: Place, kind: Kind, client_count: int, route: str) -> Figures:
    login = one_by_one(("AUTH", USER, PASSWORD)) if place.has_passwords else []
    clients = [
        {"port": routes.port_for(route, tag), "opening": login + kind.opening(tag), "steps": kind.steps(tag), "reconnects": kind.reconnects}
        for tag in itertools.islice(_tags, client_count)
    ]
    target = Target(routes.front(route), routes.upstream.masters)
    with start_generator([driver_path("traffic"), "load"], json.dumps(clients)) as driver:
        time.sleep(WARM_UP_S)
        connections, before = routes.count_connections() + len(routes.upstream.masters), target.cpu_us()
        found = driver.ask(str(SAMPLE_S))
        cpu = target.cpu_since(before, max(found["replies"], 1))
        return {"rate": found["replies"] / found["seconds"], "connections": routes.count_connections() - connections, **cpu}


def measure(options: Options) -> str:
    """`--match` selects kinds, set-ups or both."""
    kinds = [kind for kind in KINDS if options.selects(kind.name)] or KINDS
    columns = [(place, count) for place, counts in SET_UPS.items() for count in counts]
    columns = [(place, count) for place, count in columns if options.selects(f"{place.name} × {count};")] or columns
    rows = {kind.name: [f"{kind.goal:.1f}"] for kind in kinds}
    most_connections = 0.0
    for place, group in itertools.groupby(columns, lambda column: column[0]):
        with ExitStack() as cleanup:
            routes = Routes(cleanup, options, place)
            for master, script in itertools.product(routes.upstream.masters, SCRIPTS):
                master.run("SCRIPT", "LOAD", script)
            for (_, count), kind in itertools.product(group, kinds):
                rounds = Rounds(options.rounds, ROUTES, functools.partial(_sample, routes, place, kind, count))
                ratio, connections = rounds.ratio(LOCKGATE, HAPROXY, "rate"), rounds.median(LOCKGATE, "connections")
                costs = ", ".join(f"{route} {rounds.median(route, 'front_us'):.1f} + {rounds.median(route, 'behind_us'):.1f} µs" for route in ROUTES)
                tell(f"{place.name} × {count}, {kind.name}: {ratio:.2f}; {costs}; {connections:.0f} new connections")
                rows[kind.name].append(judged(ratio, ratio >= kind.goal))
                most_connections = max(most_connections, 0 if kind.reconnects else connections)
    head = ("", "goal", *(f"{place.name} × {count}" for place, count in columns))
    ratios = table(head, ((name, *cells) for name, cells in rows.items()), "Rate ÷ HAProxy's")
    return f"{ratios}\n\nThe most connections that Redis accepted during a measurement through Lockgate, with clients that stay connected: {most_connections:.0f}."
