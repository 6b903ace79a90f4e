"""Tests the client packages as scripts/build-packages.sh has installed them. It starts all its servers itself."""

import argparse
import contextlib
import functools
import itertools
import signal
import sys
import time
from pathlib import Path

from packages import (
    git_urls,
    go_dialer,
    outages,
    production,
    programs,
    recovery,
    settings,
)
from packages.behaviour import Behaviour
from packages.driver import PYTHON_LIBRARIES, Driver
from packages.election import PROGRAM_NAME, Election
from packages.faults import Faults
from packages.holders import Holders
from packages.leaders import Leaders
from packages.nesting import Nesting
from packages.servers import Node
from packages.upstreams import UPSTREAMS, Quorum
from servers.relay import Relay
from servers.topologies import Cluster, OneServer, WithSentinel
from servers.wait import eventually

LIBRARIES = ["threads", "asyncio", "ioredis", "redis", "go", "rust"]
OLDER_LIBRARIES = ["ioredis5", "redis4"]
OLDER_REDIS_PY = [5, 6, 7]
# The two timeouts are so long that no node takes a stalled peer for dead, which would void the failover guarantee.
PATIENT_NODE = 'nodes.id = "{}"\nnodes.timeout = "2m"\nfailover.grace = "2m"\n'


def report(step):
    print(f"{time.strftime('%T')} {step}", flush=True)


def run_steps(story):
    for step in story.steps():
        report(step.__name__)
        step()


class Scenarios:
    def __init__(self, cleanup, options):
        self.cleanup = cleanup
        self.options = options
        self.start_driver = functools.partial(Driver, cleanup, options.projects)
        self.start_node = functools.partial(Node, cleanup, options.lockgate)

    def _start_two_nodes(self):
        topology = OneServer(self.cleanup)
        nodes = [self.start_node(topology.url(), f'nodes.id = "{name}"') for name in "ab"]
        eventually("the nodes know each other", lambda: all(len(node.call("LOCK.NODES")) == len(nodes) for node in nodes))
        return nodes

    def behaviour(self):
        topology = UPSTREAMS[self.options.upstream](self.cleanup)
        node = self.start_node(topology.url(), config='nodes.id = "a"')
        drivers = [self.start_driver(library, node.port) for library in self.options.libraries]
        eventually("the node grants its first lock", lambda: node.call("LOCK.ACQUIRE", "probe", "test"))
        run_steps(recovery.Recovery(drivers, node, topology))
        if self.options.upstream == "server":
            run_steps(Holders(drivers, node))
        for driver in drivers:
            report(driver.library)
            # A package nests locks in the same way on every upstream.
            if self.options.upstream == "server":
                run_steps(Nesting(driver, node))
            run_steps(Behaviour(driver, node, topology))
            driver.expect_quiet_exit()

    def election(self):
        topology = production.Production(self.cleanup)
        nodes = [self.start_node(topology.url(), PATIENT_NODE.format(name) + production.NODE_CONFIG, **production.ADMIN) for name in "ab"]
        eventually("the nodes know each other", lambda: all(len(node.call("LOCK.NODES")) == len(nodes) for node in nodes))
        client = {"other_port": nodes[1].port, "mode": "sentinel", "name": PROGRAM_NAME, **production.APP}
        run_steps(Election([self.start_driver(library, nodes[0].port, **client) for library in self.options.libraries], nodes, topology))

    def leaders(self):
        topology = OneServer(self.cleanup)
        node = self.start_node(topology.url(), PATIENT_NODE.format("a"))
        relay = Relay(self.cleanup, node.port)
        run_steps(Leaders([self.start_driver(library, relay.port) for library in self.options.libraries], relay, node, topology))

    def capped_lease(self):
        topologies = [OneServer(self.cleanup) for _ in range(2)]
        config = f'default_ttl = "1s"\nmax_ttl = "{outages.CAPPED_LEASE_S}s"'
        running, doomed = [self.start_node(topology.url(), config) for topology in topologies]
        drivers = {node: [self.start_driver(library, node.port) for library in self.options.libraries] for node in (running, doomed)}
        with outages.outlasting_capped_leases(drivers[running]):
            outages.check_capped_lease(drivers[doomed], doomed, topologies[1].masters[0])

    def settings(self):
        topology = OneServer(self.cleanup)
        config, ca = settings.make_secure_config(self.cleanup)
        node = self.start_node(topology.url(), config=config, **settings.LOGIN)
        for library in self.options.libraries + OLDER_LIBRARIES:
            report(library)
            settings.check_secure_client(self.start_driver, node, ca, library)
            settings.check_wrong_password(self.start_driver, node, library)
            settings.check_unsupported_server(self.start_driver, topology.masters[0].port, library, "not Lockgate")
        for library in ("ioredis", "ioredis5.0"):
            report(f"{library} with auto-pipelining")
            settings.check_secure_client(functools.partial(self.start_driver, auto_pipelining=True), node, ca, library)
        for library, version in itertools.product(PYTHON_LIBRARIES, OLDER_REDIS_PY):
            report(f"{library} with redis-py {version}")
            settings.check_secure_client(functools.partial(self.start_driver, redis_py=version), node, ca, library)

    def modes(self):
        nodes = self._start_two_nodes()
        drivers = []
        for library, mode in itertools.product(self.options.libraries, ["sentinel", "cluster"]):
            report(f"{library} {mode}")
            drivers.append(self.start_driver(library, nodes[0].port, other_port=nodes[1].port, mode=mode, prefix="app:"))
            settings.check_lock_and_guard(drivers[-1], nodes[0].client, "app:")
        # This client has sent no command, so it does not know the other node by itself.
        drivers.append(self.start_driver("asyncio", nodes[0].port, mode="cluster"))
        settings.check_move_to_another_node(drivers, *nodes)
        settings.check_lock_and_guard(self.start_driver("redis", nodes[1].port, mode="pool"), nodes[1].client)
        self.start_driver("redis", nodes[1].port, mode="pool", select=2).start("selected").expect_end("LockError", "selected database 2")
        settings.check_lock_and_guard(self.start_driver("go", nodes[1].port, mode="ring"), nodes[1].client)
        for library in ("ioredis", "redis", "redis4"):
            settings.check_selected_database(self.start_driver(library, nodes[1].port, select=2), nodes[1])
        settings.check_wait_beyond_the_timeout(self.start_driver, nodes[1], self.options.libraries)

    def quorum(self):
        topology = Quorum(self.cleanup)
        node = self.start_node(topology.url())
        eventually("the quorum grants its first lock", lambda: node.call("LOCK.ACQUIRE", "probe", "test"))
        topology.masters[0].kill()
        for library in self.options.libraries:
            report(library)
            self.start_driver(library, node.port).hold(library).end()

    def frozen_node(self):
        nodes = self._start_two_nodes()
        start = functools.partial(self.start_driver, port=nodes[0].port, other_port=nodes[1].port, mode="sentinel")
        drivers = [start(library) for library in self.options.libraries]
        drivers += [start(library, redis_py=version) for library, version in itertools.product(PYTHON_LIBRARIES, OLDER_REDIS_PY)]
        outages.check_frozen_node(drivers, nodes)

    def hung_master(self):
        topology = Cluster(self.cleanup)
        node = self.start_node(topology.url())
        drivers = [self.start_driver(library, node.port) for library in self.options.libraries]
        outages.check_hung_master(drivers, node, topology)
        outages.check_free_lock_beside_hung_master(drivers, node, topology)

    def upstream_outage(self):
        topology = OneServer(self.cleanup)
        node = self.start_node(topology.url())
        outages.check_upstream_outage([self.start_driver(library, node.port) for library in self.options.libraries], topology.masters[0])

    def killed_holder(self):
        node = self.start_node(OneServer(self.cleanup).url())
        outages.check_killed_holders([self.start_driver(library, node.port) for library in self.options.libraries], node)

    def python_programs(self):
        programs.check_python(self.options.projects, self.start_node(OneServer(self.cleanup).url()))

    def gevent(self):
        programs.check_gunicorn(self.cleanup, self.options.projects, self.start_node(OneServer(self.cleanup).url()))

    def node_programs(self):
        programs.check_node(self.cleanup, self.options.projects, self.start_node(OneServer(self.cleanup).url()))

    def go_programs(self):
        programs.check_go(self.options.projects, self.start_node(OneServer(self.cleanup).url()))

    def go_dialer(self):
        go_dialer.check(self.start_driver, self._start_two_nodes())

    def git_urls(self):
        git_urls.check(self.cleanup, self.options.projects, self.start_node(OneServer(self.cleanup).url()))

    def faults(self):
        topology = WithSentinel(self.cleanup)
        nodes = [self.start_node(topology.url(), PATIENT_NODE.format(name)) for name in "ab"]
        drivers = [self.start_driver(library, nodes[at % 2].port) for at, library in enumerate(self.options.libraries)]
        try:
            run_steps(Faults(drivers, nodes, topology))
        except Exception:
            for node in nodes:
                print("The log of a node ends with:", *node.log().splitlines()[-30:], sep="\n")
            raise


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=[name for name in vars(Scenarios) if not name.startswith("_")])
    parser.add_argument("--lockgate", type=lambda path: Path(path).absolute(), required=True, metavar="BINARY")
    parser.add_argument("--projects", type=lambda path: Path(path).absolute(), default="target/packages", metavar="FOLDER")
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES + OLDER_LIBRARIES, default=LIBRARIES)
    parser.add_argument("--upstream", choices=UPSTREAMS, default="server", help="the upstream for behaviour")
    options = parser.parse_args()
    # An exit unwinds the stack, which stops the servers and removes their folders.
    for number in [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, lambda *_: sys.exit(1))
    with contextlib.ExitStack() as cleanup:
        getattr(Scenarios(cleanup, options), options.scenario)()
    report("ok")


main()
