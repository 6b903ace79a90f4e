"""Real job queues and sessions, with their default settings."""

import functools
import time
from collections.abc import Sequence
from contextlib import ExitStack

from harness.command import Options
from harness.load import start_generator
from harness.machine import ROOT
from harness.report import judged, table
from harness.rounds import Figures, Rounds, tell

from .routes import DISTANCE_MS, HAPROXY, LOCKGATE, ROUTES, Place, Routes

FOLDER = ROOT / "bench/applications"
PYTHON = ROOT / "target/test-venv/bin/python"
# Each takes a port, prints a line when it is ready, and answers a number of seconds with what it has done in that time.
APPLICATIONS: dict[str, Sequence[object]] = {
    "BullMQ: 16 producers, 4 workers": ["node", FOLDER / "bullmq.mjs"],
    "RQ: 4 producers, 4 workers": [PYTHON, "-B", FOLDER / "rq_jobs.py"],
    "Django: sessions in 8 processes": [PYTHON, "-B", FOLDER / "django_sessions.py"],
}
PLACES = (Place("near"), Place(f"{DISTANCE_MS} ms", is_distant=True))
GOAL = 0.9
WARM_UP_S = 0.5


def _sample(options: Options, routes: Routes, command: Sequence[object], route: str) -> Figures:
    routes.upstream.masters[0].run("EVAL", "for _, key in ipairs(redis.call('KEYS', '[br][uq][l:]*')) do redis.call('DEL', key) end", 0)
    with start_generator([*command, routes.port_for(route)]) as driver:
        time.sleep(WARM_UP_S)
        found = driver.ask(str(options.size(1.5, 0.3)))
        return {"rate": found["passes"] / found["seconds"]}


def measure(options: Options) -> str:
    rows: dict[str, list[str]] = {name: [] for name in APPLICATIONS if options.selects(name)}
    for place in PLACES:
        with ExitStack() as cleanup:
            routes = Routes(cleanup, options, place)
            for name, cells in rows.items():
                tell(f"{place.name}, {name}")
                rounds = Rounds(options.rounds, ROUTES, functools.partial(_sample, options, routes, APPLICATIONS[name]))
                ratio = rounds.ratio(LOCKGATE, HAPROXY, "rate")
                cells.append(judged(ratio, ratio >= GOAL))
    return table(("", *(place.name for place in PLACES)), ((name, *cells) for name, cells in rows.items()), "Applications' rate ÷ HAProxy's")
