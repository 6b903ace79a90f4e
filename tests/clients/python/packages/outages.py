"""A node or a master hangs, or a holder dies."""

import time

from application.expect import expect_equal
from harm.wait import eventually

from .servers import frozen

# Long enough for a busy machine, and shorter than the 8 s for which a node waits for a master that hangs.
LEASE_S = 6
HUNG_HOLDS_PER_DRIVER = 5
RENEWAL_INTERVAL_S = 5


def check_frozen_node(drivers, nodes):
    holders = [driver.hold(f"sentinel:{number}", ttl=600) for number, driver in enumerate(drivers)]
    doomed, survivor = sorted(nodes, key=lambda node: -node.call("LOCK.STATS")["bound_locks"])
    with doomed.frozen():
        eventually("the other node renews all locks", lambda: survivor.call("LOCK.STATS")["bound_locks"] == len(holders))
        for holder in holders:
            holder.end()


def check_hung_master(drivers, node, topology):
    doomed, healthy = [], []
    for driver in drivers:
        for number in range(HUNG_HOLDS_PER_DRIVER):
            doomed.append(driver.hold(topology.key_on_each_master(f"{driver.library}:{number}")[0], ttl=LEASE_S))
        healthy.append(driver.hold(topology.key_on_each_master(f"{driver.library}:healthy")[1], ttl=LEASE_S))
    with frozen(topology.masters[0]._child):
        for holder in doomed:
            holder.await_loss()
        # A lease that was renewed before the master stopped is over too.
        time.sleep(LEASE_S / 2)
        for driver, holder in zip(drivers, healthy, strict=True):
            holder.end()
            driver.hold(topology.key_on_each_master(f"{driver.library}:new")[2]).end()
    for holder in doomed:
        holder.end("LockLostError")
    eventually("the node renews no lock", lambda: node.call("LOCK.STATS")["bound_locks"] == 0)


def check_killed_holders(drivers, node):
    """A renewal by the package must leave the lock ephemeral."""
    for driver in drivers:
        driver.hold(f"ephemeral:{driver.library}", ephemeral=True, ttl=600)
        driver.hold(f"lasting:{driver.library}", ttl=600)
    time.sleep(RENEWAL_INTERVAL_S + 0.5)
    for driver in drivers:
        driver.kill()
        node.await_free(f"ephemeral:{driver.library}")
        expect_equal("the lock that is not ephemeral is held", node.call("LOCK.INFO", f"lasting:{driver.library}")["held"], 1)
