"""What all packages promise when time passes or something fails. Each step runs all libraries at once, so that they share its waits."""

import contextlib
import time
from collections.abc import Callable
from typing import Any

from application.expect import expect_equal
from servers.topologies import Topology
from servers.wait import Failure, eventually

from .driver import LONG, Block, Driver
from .servers import Node
from .upstreams import Quorum, servers_with

SHORT_LEASE_S = 3


def end_all(blocks: list[Block], error: str | None = None) -> None:
    for block in blocks:
        block.send_end()
    for block in blocks:
        block.expect_end(error)


class Recovery:
    def __init__(self, drivers: list[Driver], node: Node, topology: Topology) -> None:
        self.drivers = drivers
        self.node = node
        self.topology = topology

    def steps(self) -> list[Callable[[], None]]:
        return [
            self.a_grant_that_arrives_late_starts_no_work,
            self.a_wait_keeps_its_position_beyond_the_servers_limit,
            self.a_renewal_finds_that_the_key_holds_data,
            self.a_kill_of_the_node_costs_only_ephemeral_locks_and_short_leases,
            self.a_cancellation_right_after_a_kill_of_the_node_ends_a_wait,
            self.any_key_and_a_version_outlast_a_kill_of_the_node,
        ]

    def _start(self, name: str, **options: Any) -> list[Block]:
        return [driver.start(f"{name}:{driver.library}", **{**LONG, **options}) for driver in self.drivers]

    def _hold(self, name: str, **options: Any) -> list[Block]:
        return [block.await_grant() for block in self._start(name, **options)]

    def _queue(self, name: str, **options: Any) -> list[Block]:
        waiters = self._start(name, **options)
        for waiter in waiters:
            self.node.await_waiters(waiter.key, 1)
        return waiters

    def _take_as_rival(self, key: str, *options: Any) -> None:
        eventually(f"the rival has {key}", lambda: self.node.call("LOCK.ACQUIRE", key, "rival", "TTL", 600_000, *options))

    def a_grant_that_arrives_late_starts_no_work(self) -> None:
        ttl_s = 2
        for driver in self.drivers:
            self._take_as_rival(f"late:{driver.library}")
        waiters = self._queue("late", ttl=ttl_s)
        with contextlib.ExitStack() as stack:
            for driver, waiter in zip(self.drivers, waiters, strict=True):
                stack.enter_context(driver.frozen())
                self.node.call("LOCK.RELEASE", waiter.key, "rival")
                eventually("the waiter is granted the lock", lambda key=waiter.key: self.node.call("LOCK.INFO", key)["owner"])
                self.node.call("LOCK.FORCE", waiter.key)
                self._take_as_rival(waiter.key)
            # The drivers' clocks must show that half of the lease has passed.
            time.sleep(ttl_s / 2)
        for waiter in waiters:
            self.node.await_waiters(waiter.key, 1)
            waiter.expect_no_grant()
            self.node.call("LOCK.CANCEL", waiter.key, self.node.call("LOCK.QUEUE", waiter.key)[0]["owner"])
            waiter.expect_end("LockCancelledError")

    def a_wait_keeps_its_position_beyond_the_servers_limit(self) -> None:
        def has_long_waits(key: str) -> bool:
            return [waiter["deadline"] > 1000 for waiter in self.node.call("LOCK.QUEUE", key)] == [True, True]

        holders = self._hold("position")
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "1s")
        waiters = self._queue("position")
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "10m")
        for waiter in waiters:
            self.node.call("LOCK.ACQUIRE", waiter.key, "later", "WAIT", 600_000, "ASYNC")
        for waiter in waiters:
            eventually("the first waiter has asked without the limit", lambda key=waiter.key: has_long_waits(key))
            expect_equal(f"the position behind {waiter.name}", self.node.call("LOCK.POSITION", waiter.key, "later"), 2)
            self.node.call("LOCK.CANCEL", waiter.key, "later")
        end_all(holders)
        end_all([waiter.await_grant() for waiter in waiters])

    def a_renewal_finds_that_the_key_holds_data(self) -> None:
        holders = self._hold("data", ttl=SHORT_LEASE_S) + self._hold("data:ephemeral", ttl=SHORT_LEASE_S, ephemeral=True)
        for holder in holders:
            for server in servers_with(self.topology, holder.key):
                server.client.set(holder.key, "data")
        for holder in holders:
            holder.await_loss()
        end_all(holders, "LockLostError")

    def _hold_short_permits(self) -> list[Block]:
        """The key lasts as long as the rival's lease, but a permit only as long as its own."""
        for driver in self.drivers:
            self._take_as_rival(f"permits:{driver.library}", "LIMIT", 2)
        return self._hold("permits", limit=2, ttl=SHORT_LEASE_S)

    def _await_renewals(self, holders: list[Block]) -> None:
        try:
            eventually("the node renews the locks", lambda: self.node.call("LOCK.STATS")["bound_locks"] == len(holders))
        except Failure as failure:
            count = self.node.call("LOCK.STATS")["bound_locks"]
            raise Failure(f"{count} of {len(holders)} locks are renewed; held: {self.node.call('LOCK.LIST', 0)}") from failure

    def a_cancellation_right_after_a_kill_of_the_node_ends_a_wait(self) -> None:
        for driver in self.drivers:
            self._take_as_rival(f"cancelled:{driver.library}")
            self._take_as_rival(f"unanswered:{driver.library}")
        cancelled = self._queue("cancelled")
        with self.node.frozen():
            cancelled += self._start("unanswered")
            # A driver serves its requests in order, so this refusal follows the start of the call that gets no reply.
            for block in self._start("invalid", max_hold=0):
                block.expect_end("ValueError")
            self.node.kill()
        self.node.start()
        for waiter in cancelled:
            self.node.await_waiters(waiter.key, 1)
            self.node.call("LOCK.CANCEL", waiter.key, self.node.call("LOCK.QUEUE", waiter.key)[0]["owner"])
            waiter.expect_end("LockCancelledError")

    def any_key_and_a_version_outlast_a_kill_of_the_node(self) -> None:
        pools = [[f"{name}:{driver.library}" for name in ("busy", "spare")] for driver in self.drivers]
        for busy, _ in pools:
            self._take_as_rival(busy)
        holders = [driver.start_any(pool, **LONG).await_grant() for driver, pool in zip(self.drivers, pools, strict=True)]
        older = self._queue("busy", supersede=7)
        waiters = [driver.start_any(pool, **LONG) for driver, pool in zip(self.drivers, pools, strict=True)]
        for _, spare in pools:
            self.node.await_waiters(spare, 1)
        self.node.kill()
        self.node.start()
        self._await_renewals(holders)
        for (busy, spare), holder, superseded, waiter in zip(pools, holders, older, waiters, strict=True):
            self.node.await_waiters(busy, 2)
            self.node.call("LOCK.ACQUIRE", busy, "newer", "SUPERSEDE", 8)
            superseded.expect_end("LockSupersededError")
            expect_equal(f"the fence of {spare}", self.node.call("LOCK.INFO", spare)["fence"], holder.fence)
            holder.end()
            expect_equal("the key after the wait", waiter.await_grant().grant["key"], spare)
            waiter.end()
            self.node.await_free(spare)
            self.node.await_waiters(busy, 0)
            expect_equal(f"the holder of {busy}", self.node.call("LOCK.INFO", busy)["owner"], "rival")

    def a_kill_of_the_node_costs_only_ephemeral_locks_and_short_leases(self) -> None:
        holders, readers, released = self._hold("kept"), self._hold("kept:shared", shared=True), self._hold("released")
        ephemeral = self._hold("ephemeral", ephemeral=True)
        waiters = self._queue("kept") + self._queue("ephemeral", ephemeral=True)
        permits = [] if isinstance(self.topology, Quorum) else self._hold_short_permits()
        self.node.kill()
        leases_end_at = time.monotonic() + SHORT_LEASE_S
        unserved = self._start("unserved", wait=0)
        end_all(released)
        for block in unserved:
            block.expect_end("UnavailableError")
        for block in ephemeral + permits:
            block.await_loss()
        # A loss is reported before the lease ends, so a last renewal could still reach a node that returns at once.
        time.sleep(max(0, leases_end_at - time.monotonic()))
        self.node.start()
        for block in released:
            self.node.await_free(block.key)
        for waiter in waiters:
            self.node.await_waiters(waiter.key, 1)
        self._await_renewals(holders + readers)
        for holder in holders:
            expect_equal(f"the fence of {holder.key}", self.node.call("LOCK.INFO", holder.key)["fence"], holder.fence)
        end_all(holders + readers)
        end_all(ephemeral + permits, "LockLostError")
        end_all([waiter.await_grant() for waiter in waiters])
