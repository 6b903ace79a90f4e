"""The same loads on one server and on clusters, with keys over all slots."""

import random
from typing import NamedTuple

from lock_figures import least_scripts, rates, wire
from side_by_side import machine, servers
from side_by_side.tell import tell

SLOTS = 16_384
MASTERS = (1, 3, 6)
SINGLE, TWEMPROXY = "single", "twemproxy"
GET = "GET key:__rand_int__"


class Load(NamedTuple):
    command: str
    depth: int
    count: int
    # Each is SINGLE, TWEMPROXY or the number of masters in a cluster.
    upstreams: tuple
    # What the tables call it, if not by its command's name.
    label: str = ""
    options: tuple[str, ...] = ()


GETS = {
    1: Load(GET, 1, 50_000, (SINGLE, TWEMPROXY, 1, 3)),
    16: Load(GET, 16, 400_000, (SINGLE, TWEMPROXY, 1, 3)),
    64: Load(GET, 64, 640_000, (SINGLE, TWEMPROXY, *MASTERS)),
}
LOCKS = Load(rates.COMMANDS[rates.NO_WAIT], 16, 64_000, (SINGLE, *MASTERS))
FORWARDED = Load(rates.COMMANDS[rates.FORWARDED], 1, 30_000, (3,), rates.FORWARDED)
# Loads without pipelining on three masters, each compared with the first.
FREE_LOCKS = (
    FORWARDED,
    FORWARDED._replace(command=rates.COMMANDS[rates.SET_NX], label=rates.SET_NX, options=("--fair", "order:*")),
    FORWARDED._replace(command=rates.COMMANDS[rates.ACQUIRE], label=rates.ACQUIRE),
    FORWARDED._replace(command=f"EVALSHA {least_scripts.SINGLE_ACQUIRE_DIGEST} 1 stock:{rates.ID} {rates.TOKEN}", label="the least script, forwarded"),
)


def measure(field: servers.Field, rounds: int) -> dict[Load, list[dict]]:
    """For each load a list of rounds; a round has a sample of each upstream, taken in random order."""
    clusters = {count: start_cluster(field, count) for count in MASTERS}
    wait_until_up([master for masters in clusters.values() for master in masters])
    for master in clusters[3]:
        wire.Client(master).call(b"SCRIPT", b"LOAD", least_scripts.SINGLE_ACQUIRE)
    found = {load: [] for load in (*GETS.values(), LOCKS, *FREE_LOCKS)}
    for number in range(rounds):
        for load, samples in found.items():
            order = random.sample(load.upstreams, len(load.upstreams))
            samples.append({name: _sample(field, name, clusters.get(name, [field.redis]), load) for name in order})
        tell(f"clusters   round {number + 1}/{rounds}")
    return found


def start_cluster(field: servers.Field, count: int, *options: str) -> list[servers.Target]:
    masters: list[servers.Target] = []
    for place in range(count):
        master = add_member(field, masters, *options)
        wire.Client(master).call(b"CLUSTER", b"ADDSLOTSRANGE", b"%d" % (SLOTS * place // count), b"%d" % (SLOTS * (place + 1) // count - 1))
        masters.append(master)
    return masters


def add_member(field: servers.Field, members: list[servers.Target], *options: str) -> servers.Target:
    """Starts a server without slots, and introduces it to `members`."""
    bus = servers.free_port()
    member = field.start_redis(*f"--cluster-enabled yes --cluster-port {bus} --cluster-config-file nodes-{bus}.conf".split(), *options)
    for known in members:
        wire.Client(known).call(b"CLUSTER", b"MEET", b"127.0.0.1", b"%d" % member.port, b"%d" % bus)
    return member


def wait_until_up(members: list[servers.Target]) -> None:
    clients = [wire.Client(member) for member in members]
    servers.wait_until("the cluster is up", lambda: all(b"cluster_state:ok" in client.text(b"CLUSTER", b"INFO") for client in clients))


def _sample(field: servers.Field, name: str | int, masters: list[servers.Target], load: Load) -> dict:
    if name in MASTERS:
        proxy = field.start_lockgate(f"redis-cluster://127.0.0.1:{masters[0].port}", options=load.options)
    else:
        proxy = field.start(servers.LOCKGATE if name == SINGLE else servers.TWEMPROXY)
    # twemproxy needs seconds for the full count at a deep pipeline.
    count = min(load.count, 128_000) if name == TWEMPROXY else load.count
    rates.requests_per_second(proxy, load.command, load.depth, 3_200, 10**9)
    before = _counters(proxy, masters)
    rate = rates.requests_per_second(proxy, load.command, load.depth, count, 10**9)
    after = _counters(proxy, masters)
    field.stop(proxy)
    for master in masters:
        wire.Client(master).call(b"FLUSHALL")
    return {"rate": rate, **{figure: (after[figure] - before[figure]) / count for figure in after}}


def _counters(proxy: servers.Target, masters: list[servers.Target]) -> dict:
    return {
        "proxy_us": machine.cpu_seconds(proxy.pid) * 1e6,
        "masters_us": sum(machine.cpu_seconds(master.pid) for master in masters) * 1e6,
        "commands": sum(calls for master in masters for calls, _ in wire.commands(master).values()),
    }
