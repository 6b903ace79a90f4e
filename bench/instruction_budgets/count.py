"""Runs the hot paths with Lockgate and Redis under callgrind."""

import functools
import itertools
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from data_figures import nodes
from lock_figures.wire import Client
from side_by_side import servers
from topology_figures import clusters

from . import paths

# Instructions per request, by path and process.
Counts = dict[str, dict[str, int]]

WARM_UP_ROUNDS = 20
IDLE_S = 4
# The names of their profiles. The count for Lockgate is the sum over the nodes.
NODES = ("Lockgate", "Peer")
# Periodic work would count as much more often as the machine is slower, so it is made rare or left out, and the rest is subtracted.
QUIET_LOCKGATE = "admin = 'off'\nnodes.heartbeat = '1m'\nnodes.timeout = '5m'\n"
# Callgrind toggles the count at each of these, so none may call another.
PERIODIC_FUNCTIONS = ("*LockService>::run_task::{{closure}}", "*ClusterState::apply_views")


def under_callgrind(folder: Path, process: str) -> tuple[str, ...]:
    left_out = [f"--toggle-collect={function}" for function in PERIODIC_FUNCTIONS]
    return ("valgrind", "--tool=callgrind", *left_out, "--collect-atstart=yes", f"--callgrind-out-file={folder / process}")


def control(command: str, targets: dict[str, servers.Target]) -> None:
    """Reaches all processes at once, because the periodic work of each is counted for as long as this takes."""
    calls = [
        subprocess.Popen(["vgdb", f"--pid={target.pid}", "--max-invoke-ms=10", command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for target in targets.values()
    ]
    if {call.wait() for call in calls} != {0}:
        raise OSError(f"vgdb could not send `{command}` to callgrind")


def take_total(folder: Path, process: str, copy: Path | None) -> int:
    (dump,) = folder.glob(f"{process}.[0-9]*")
    found = re.search(r"^(?:totals|summary): (\d+)", dump.read_text(errors="replace"), re.MULTILINE)
    if not found:
        raise OSError(f"callgrind wrote no total for {process}")
    if copy:
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(dump, copy)
    dump.unlink()
    return int(found[1])


def _measure(folder: Path, targets: dict[str, servers.Target], work: Callable[[], object], copy: Path | None) -> tuple[dict[str, int], float]:
    """Returns the instructions of each process during `work`, and the seconds in which they were counted."""
    control("zero", targets)
    began = time.monotonic()
    work()
    control("dump", targets)
    seconds = time.monotonic() - began
    return {process: take_total(folder, process, copy and copy.with_name(f"{process} {copy.name}")) for process in targets}, seconds


def _start(field: servers.Field, setup: paths.Setup) -> tuple[servers.Target, list[servers.Target]]:
    """Returns Redis and the nodes."""
    is_cluster = setup is paths.Setup.CLUSTER
    config = field.folder / "lockgate.toml"
    config.write_text(QUIET_LOCKGATE)
    cluster_options = ("--cluster-enabled", "yes", "--cluster-port", str(servers.free_port())) if is_cluster else ()
    redis = field.start_redis("--hz", "1", *cluster_options, under=under_callgrind(field.folder, "Redis"))
    if is_cluster:
        side = Client(redis)
        side.call(b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"%d" % (clusters.SLOTS - 1))
        servers.wait_until("the cluster is up", lambda: b"cluster_state:ok" in side.text(b"CLUSTER", b"INFO"))
    url = f"redis{'-cluster' if is_cluster else ''}://127.0.0.1:{redis.port}"
    has_peer = setup is paths.Setup.TWO_NODES
    options = ("--config", str(config), *(nodes.FAIR.options if has_peer else ()))
    started = [field.start_lockgate(url, under=under_callgrind(field.folder, name), options=options) for name in NODES[: 2 if has_peer else 1]]
    if has_peer:
        nodes.warm_up(field, started, nodes.FAIR)
    return redis, started


def run(binary: Path, selected: list[paths.HotPath], profiles: Path | None) -> Counts:
    servers.STARTED_WITHIN_S = 120.0
    counts: Counts = {}
    for setup, group in itertools.groupby(selected, lambda path: path.setup):
        counts |= _run_on(binary, setup, list(group), profiles)
    return counts


def _run_on(binary: Path, setup: paths.Setup, selected: list[paths.HotPath], profiles: Path | None) -> Counts:
    counts: Counts = {}
    with servers.Field(binary) as field:
        redis, started = _start(field, setup)
        targets = {**dict(zip(NODES, started, strict=False)), "Redis": redis}
        idle_rates: dict[str, float] = {}
        for path in selected:
            clients: list[Client] = []
            run_round = path.connect(started, clients)
            for number in range(WARM_UP_ROUNDS):
                run_round(number)
            requests: list[int] = []
            rounds = map(run_round, range(WARM_UP_ROUNDS, WARM_UP_ROUNDS + path.rounds))
            totals, seconds = _measure(field.folder, targets, functools.partial(requests.extend, rounds), profiles and profiles / path.name)
            if not idle_rates:
                idle, idle_seconds = _measure(field.folder, targets, functools.partial(time.sleep, IDLE_S), None)
                idle_rates = {process: total / idle_seconds for process, total in idle.items()}
            each = {process: int((total - idle_rates[process] * seconds) / sum(requests)) for process, total in totals.items()}
            counts[path.name] = {"Lockgate": sum(each.get(name, 0) for name in NODES), "Redis": each["Redis"]}
            for client in clients:
                client.close()
    return counts
