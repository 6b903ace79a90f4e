"""HAProxy in TCP mode."""

import re
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from .ports import HOST
from .processes import Process

CONFIG = """
global
    nbthread 1
    maxconn 4000
    stats socket unix@statistics
    log stdout format raw daemon
listen redis
    mode tcp
    balance roundrobin
    timeout connect 30s
    timeout client 1h
    timeout server 1h
"""
# `logasap` logs the chosen backend when a connection starts.
LOG_CONNECTIONS = ["log global", "option logasap", 'log-format "connection to %s"']


class HAProxy(Process):
    """Gives each new connection to the next backend, unless `rules` choose one. It listens on `binds`, in HAProxy's syntax, or else on `port`."""

    def __init__(
        self, cleanup: ExitStack, backend_ports: Mapping[str, int], binds: Sequence[str] = (), *, counts_connections: bool = False, rules: Sequence[str] = ()
    ) -> None:
        self._binds = binds
        self._lines = [*(LOG_CONNECTIONS if counts_connections else []), *rules, *(f"server {name} {HOST}:{port}" for name, port in backend_ports.items())]
        super().__init__(cleanup)

    def count_connections(self) -> Counter[str]:
        return Counter(re.findall(r"^connection to (\S+)$", self.log(), re.MULTILINE))

    def _prepare_command(self) -> list[object]:
        lines = [*(f"bind {bind}" for bind in self._binds or [f"{HOST}:{self.port}"]), *self._lines]
        (self.folder / "haproxy.cfg").write_text(CONFIG + "".join(f"    {line}\n" for line in lines))
        return ["haproxy", "-db", "-f", "haproxy.cfg"]

    def _is_ready(self) -> bool:
        # A connection to one of its addresses would reach a backend.
        with socket.socket(socket.AF_UNIX) as statistics:
            statistics.connect(str(self.folder / "statistics"))
            statistics.sendall(b"show info\n")
            return bool(statistics.recv(1))
