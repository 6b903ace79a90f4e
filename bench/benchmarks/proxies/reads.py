"""`GET` on one Redis: directly, and through Lockgate, HAProxy and twemproxy."""

import functools
import time
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median

from harness.command import Options
from harness.load import Target, redis_benchmark
from harness.nodes import start_node
from harness.report import judged, table
from harness.rounds import Figures, Rounds, tell
from servers.haproxy import HAProxy
from servers.ports import HOST, free_port
from servers.processes import Process
from servers.topologies import OneServer
from servers.wire import Connection, request

DIRECT, LOCKGATE, HAPROXY, TWEMPROXY = "direct", "Lockgate", "HAProxy", "twemproxy"
ROUTES = (DIRECT, LOCKGATE, HAPROXY, TWEMPROXY)
KEYS = 10_000
# Connections, and the requests that each has under way.
LOADS = [(1, 1), (50, 1), (50, 16), (50, 64), (500, 1)]
WARM_UP_REQUESTS = {1: 5_000, 16: 40_000, 64: 80_000}
SAMPLE_S = 0.6
# The machine drifts by more than a proxy adds, so latency is sampled in many short rounds.
LATENCY_ROUNDS = 250
LATENCY_REQUESTS = 100
# The first requests of such a round find cold caches and a CPU that has slept.
LATENCY_WARM_UP = 20


class Twemproxy(Process):
    def __init__(self, cleanup: ExitStack, redis_port: int) -> None:
        self._redis_port = redis_port
        super().__init__(cleanup)

    def _prepare_command(self) -> list[object]:
        (self.folder / "twemproxy.yml").write_text(
            f"redis:\n  listen: {HOST}:{self.port}\n  redis: true\n  distribution: modula\n  preconnect: true\n  backlog: 4096\n"
            f"  servers:\n    - {HOST}:{self._redis_port}:1\n"
        )
        return ["nutcracker", "--conf-file", "twemproxy.yml", "--output", "log", "--stats-addr", HOST, "--stats-port", free_port()]

    def _is_ready(self) -> bool:
        with Connection(self.port) as connection:
            return connection.run("GET", "none") is None


def _start(cleanup: ExitStack, options: Options, upstream: OneServer, route: str) -> Process:
    [redis] = upstream.masters
    starts: dict[str, Callable[[], Process]] = {
        DIRECT: lambda: redis,
        LOCKGATE: lambda: start_node(cleanup, options.binary, upstream),
        HAPROXY: lambda: HAProxy(cleanup, {"redis": redis.port}),
        TWEMPROXY: lambda: Twemproxy(cleanup, redis.port),
    }
    return starts[route]()


def _sample_rate(options: Options, upstream: OneServer, connections: int, depth: int, route: str) -> Figures:
    """Each sample has a new process. twemproxy keeps what a deep pipeline made it allocate, and is slower from then on."""
    with ExitStack() as cleanup:
        target = Target([_start(cleanup, options, upstream, route)])
        send = functools.partial(redis_benchmark, target, "GET key:__rand_int__", connections=connections, depth=depth, keys=KEYS)
        warm_up = send(options.size(WARM_UP_REQUESTS[depth], 500 * depth))
        # So many that opening the connections is a small part.
        count = max(int(warm_up["rate"] * SAMPLE_S), connections * max(4 * depth, 100))
        return send(options.size(count, 1000 * depth))


def _sample_latency(connection: Connection) -> Figures:
    get = request("GET", "key:000000000001")
    times_us = []
    for _ in range(LATENCY_WARM_UP + LATENCY_REQUESTS):
        sent_at = time.perf_counter()
        connection.socket.sendall(get)
        connection.socket.recv(4096)
        times_us.append((time.perf_counter() - sent_at) * 1e6)
    return {"us": median(times_us[LATENCY_WARM_UP:])}


def _latency_table(options: Options, upstream: OneServer) -> str:
    with ExitStack() as cleanup:
        connections = {route: cleanup.enter_context(Connection(_start(cleanup, options, upstream, route).port)) for route in ROUTES}
        rounds = Rounds(options.size(LATENCY_ROUNDS, 5), ROUTES, lambda route: _sample_latency(connections[route]))
    rows = [(route, f"{rounds.median(route, 'us'):.1f}", "" if route == DIRECT else f"{rounds.difference(route, DIRECT, 'us'):+.1f}") for route in ROUTES]
    return table(("", "median", "added to direct"), rows, "Latency of one calm connection, µs")


def measure(options: Options) -> str:
    rates = []
    costs = []
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup, "--tcp-backlog", 4096)
        redis_benchmark(Target(upstream.masters), "SET key:__rand_int__ xxx", 20 * KEYS, depth=64, keys=KEYS)
        latency = _latency_table(options, upstream)
        for connections, depth in LOADS:
            label = f"GET {connections} × `-P {depth}`"
            tell(label)
            rounds = Rounds(options.rounds, ROUTES, functools.partial(_sample_rate, options, upstream, connections, depth))
            ratio = rounds.ratio(LOCKGATE, HAPROXY, "rate")
            rates.append((label, *(f"{rounds.median(route, 'rate'):,.0f}" for route in ROUTES), judged(ratio, ratio >= 1)))
            costs.append((label, *(f"{rounds.median(route, 'front_us'):.2f}" for route in ROUTES[1:])))
    return "\n\n".join([
        table(("load", *ROUTES, "Lockgate ÷ HAProxy"), rates, "Requests per second"),
        table(("load", *ROUTES[1:]), costs, "CPU of the proxy itself, µs per request"),
        latency,
    ])
