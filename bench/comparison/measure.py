"""The loads and faults that every system goes through."""

import random
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from side_by_side import servers
from side_by_side.tell import tell

from . import driver
from .driver import Endpoint, Load, Sample
from .systems import System

CLIENTS, KEYS, RATES = (2, 16, 256), (1, 10_000), (1000, 8000)
ALONE = Load(1, 10_000)
HAND_OVER = Load(8, 1, hold_ms=1)
GRID = [Load(clients, keys) for keys in KEYS for clients in CLIENTS]
OPEN_LOOP = [Load(64, 10_000, rate=rate) for rate in RATES]
CRASH_LEASE_MS = 5000
WARM_UP_S = 2.0


@dataclass
class Results:
    """Of one system. Each load has a sample for each round."""

    samples: dict[Load, list[Sample]] = field(default_factory=dict)
    crash_s: float = 0.0
    held: int = 0
    lost: int = 0


def _time_to_free_crashed_lock(endpoint: Endpoint) -> float:
    with driver.start(endpoint, "--lease-ms", str(CRASH_LEASE_MS), "hold") as holder:
        holder.read_line()
        with driver.start(endpoint, "--lease-ms", str(CRASH_LEASE_MS), "hold") as waiter:
            time.sleep(0.2)
            killed_at = time.monotonic()
            holder.process.kill()
            waiter.read_line()
            return time.monotonic() - killed_at


def _locks_held_and_lost(binary: Path, system: System) -> tuple[int, int]:
    with servers.Field(binary) as servers_of_run, ExitStack() as stack:
        endpoint, fail_over = system.start_replicated(servers_of_run, stack)
        with driver.start(endpoint, "survive") as holder:
            time.sleep(1.5)
            holder.write_line(fail_over().addresses)
            found = holder.read_json()
    return found["held"], found["lost"]


def run(binary: Path, systems: list[System], loads: list[Load], rounds: int, seconds: float, has_faults: bool) -> dict[System, Results]:
    results = {system: Results() for system in systems}
    with servers.Field(binary) as servers_of_run, ExitStack() as stack:
        endpoints = {system: system.start(servers_of_run, stack) for system in systems}
        for endpoint in endpoints.values():
            driver.run_load(endpoint, Load(8, 16), WARM_UP_S)
        for number in range(rounds):
            for load in loads:
                for system in random.sample(systems, len(systems)):
                    results[system].samples.setdefault(load, []).append(driver.run_load(endpoints[system], load, seconds))
            tell(f"round {number + 1}/{rounds}")
        for system in systems if has_faults else []:
            results[system].crash_s = _time_to_free_crashed_lock(endpoints[system])
    for system in systems if has_faults else []:
        results[system].held, results[system].lost = _locks_held_and_lost(binary, system)
    return results
