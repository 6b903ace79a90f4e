"""Go clients with a `Dialer` and an `OnConnect` of their own, whose node hangs or stops."""

from collections.abc import Callable

from application.expect import expect_equal
from servers.wait import eventually

from .driver import LONG, Block, Driver
from .servers import Node

MODES = ["sentinel", "sentinel cluster", "cluster"]
# Another address of the loopback. Only the client's dialer connects from it.
SOURCE = "127.0.0.2"
NAME = "dialled"


def _count_renewed(node: Node) -> int:
    return int(node.call("LOCK.STATS")["bound_locks"])


def _check_move(driver: Driver, holder: Block, survivor: Node) -> None:
    eventually(f"the other node renews {holder.key}", lambda: _count_renewed(survivor) == 1)
    later = driver.hold(f"{holder.key}, later", **LONG)
    info = survivor.call("LOCK.INFO", later.key)
    expect_equal(f"the client of {later.key}", (info["client"].partition(":")[0], info["client_name"]), (SOURCE, NAME))
    later.end()


def check(start_driver: Callable[..., Driver], nodes: list[Node]) -> None:
    for mode in MODES:
        eventually("the nodes know each other", lambda: all(len(node.call("LOCK.NODES")) == len(nodes) for node in nodes))
        driver = start_driver("go", nodes[0].port, other_port=nodes[1].port, mode=mode, source=SOURCE, name=NAME)
        holder = driver.hold(mode, **LONG)
        other, first = sorted(nodes, key=_count_renewed)
        first.terminate()
        _check_move(driver, holder, other)
        first.start()
        eventually("the nodes know each other", lambda: all(len(node.call("LOCK.NODES")) == len(nodes) for node in nodes))
        with other.frozen():
            _check_move(driver, holder, first)
            holder.end()
        driver.kill()
        eventually("no node renews a lock", lambda: not any(map(_count_renewed, nodes)))
