"""Runs the hot paths with Lockgate and Redis under callgrind."""

import re
import shutil
import subprocess
from pathlib import Path

from lock_figures.wire import Client
from side_by_side import servers

from . import paths

# Instructions per request, by path and process.
Counts = dict[str, dict[str, int]]

WARM_UP_ROUNDS = 20
# Periodic work would count as much more often as the machine is slower, so it is made rare, or left out.
QUIET_LOCKGATE = "admin = 'off'\nnodes.heartbeat = '1m'\nnodes.timeout = '5m'\n"


def _under_callgrind(folder: Path, process: str) -> tuple[str, ...]:
    without_sweeps = ("--toggle-collect=*Ledger*::sweep", "--collect-atstart=yes")
    return ("valgrind", "--tool=callgrind", *without_sweeps, f"--callgrind-out-file={folder / process}")


def _control(option: str, targets: dict[str, servers.Target]) -> None:
    subprocess.run(["callgrind_control", option, *(str(target.pid) for target in targets.values())], capture_output=True, check=True)


def _take_total(folder: Path, process: str, copy: Path | None) -> int:
    (dump,) = folder.glob(f"{process}.[0-9]*")
    found = re.search(r"^(?:totals|summary): (\d+)", dump.read_text(errors="replace"), re.MULTILINE)
    if not found:
        raise OSError(f"callgrind wrote no total for {process}")
    if copy:
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(dump, copy)
    dump.unlink()
    return int(found[1])


def run(binary: Path, only: str, profiles: Path | None) -> Counts:
    servers.STARTED_WITHIN_S = 120.0
    counts: Counts = {}
    with servers.Field(binary) as field:
        config = field.folder / "lockgate.toml"
        config.write_text(QUIET_LOCKGATE)
        redis = field.start_redis("--hz", "1", under=_under_callgrind(field.folder, "Redis"))
        node = field.start_lockgate(f"redis://127.0.0.1:{redis.port}", under=_under_callgrind(field.folder, "Lockgate"), options=("--config", str(config)))
        targets = {"Lockgate": node, "Redis": redis}
        for path in (path for path in paths.ALL if only in path.name):
            clients: list[Client] = []
            run_round = path.connect(node, clients)
            for number in range(WARM_UP_ROUNDS):
                run_round(number)
            _control("--zero", targets)
            requests = sum(run_round(WARM_UP_ROUNDS + number) for number in range(path.rounds))
            _control("--dump", targets)
            counts[path.name] = {
                process: _take_total(field.folder, process, profiles and profiles / f"{process} {path.name}") // requests for process in targets
            }
            for client in clients:
                client.close()
    return counts
