"""A node or the upstream hangs or is away, or a holder dies."""

import contextlib
import itertools
import time

from application.expect import expect_equal
from servers.processes import frozen
from servers.wait import eventually

from .recovery import end_all

# Long enough for a busy machine, and shorter than the 8 s for which a node waits for a master that hangs.
LEASE_S = 6
HUNG_HOLDS_PER_DRIVER = 10
HEALTHY_HOLDS_PER_DRIVER = 40
# More than a package opens connections for.
HUNG_REQUESTS = 70
RENEWAL_INTERVAL_S = 5
# A package reports a loss a tenth of the lease before its end, and that must be longer than a stall of the machine.
CAPPED_LEASE_S = 8


def check_frozen_node(drivers, nodes):
    holders = [driver.hold(f"sentinel:{number}", ttl=600) for number, driver in enumerate(drivers)]
    doomed, survivor = sorted(nodes, key=lambda node: -node.call("LOCK.STATS")["bound_locks"])
    with doomed.frozen():
        eventually("the other node renews all locks", lambda: survivor.call("LOCK.STATS")["bound_locks"] == len(holders))
        for holder in holders:
            holder.end()


def check_capped_lease(drivers, node, server):
    """The node shortens every lease. A package reports the loss of a frozen node's lock before that lease ends."""
    holders = [driver.hold(f"capped:{driver.library}", ttl=600) for driver in drivers]
    with node.frozen():
        expiries = [time.monotonic() + server.client.pttl(holder.key) / 1000 for holder in holders]
        late = [holder.library for holder, expiry in zip(holders, expiries, strict=True) if holder.await_loss() >= expiry]
    expect_equal("the libraries that reported the loss after the end of the lease", late, [])
    end_all(holders, "LockLostError")


@contextlib.contextmanager
def outlasting_capped_leases(drivers):
    """Holds locks on a node that shortens every lease, at least until their first leases are over."""
    holders = [driver.hold(f"renewed:{driver.library}:{flag}", ephemeral=flag, ttl=600) for driver in drivers for flag in (False, True)]
    ends_at = time.monotonic() + CAPPED_LEASE_S
    yield
    time.sleep(max(0, ends_at - time.monotonic()))
    end_all(holders)


def check_hung_master(drivers, node, topology):
    def start(driver, name, master, **options):
        return driver.start(topology.key_on_each_master(f"{driver.library}:{name}")[master], **options)

    doomed, healthy = [], []
    for driver in drivers:
        doomed += [start(driver, number, 0, ttl=LEASE_S) for number in range(HUNG_HOLDS_PER_DRIVER)]
        healthy += [start(driver, number, 1 + number % 2, ttl=LEASE_S) for number in range(HEALTHY_HOLDS_PER_DRIVER)]
        doomed.append(start(driver, "ephemeral", 0, ttl=LEASE_S, ephemeral=True))
        healthy.append(start(driver, "ephemeral", 1, ttl=LEASE_S, ephemeral=True))
    for holder in doomed + healthy:
        holder.await_grant()
    with frozen(topology.masters[0]._child):
        for holder in doomed:
            holder.await_loss()
        # Their releases hang too.
        end_all(doomed, "LockLostError")
        for driver in drivers:
            # A call that has waited behind one for the master is not served within its wait.
            start(driver, "new", 2, wait=0).await_grant().end()
        # A lease that was renewed before the master stopped is over too.
        time.sleep(LEASE_S / 2)
        end_all(healthy)
    eventually("the node renews no lock", lambda: node.call("LOCK.STATS")["bound_locks"] == 0)


def check_free_lock_beside_hung_master(drivers, node, topology):
    """A single try that waits behind the calls for a master that hangs is not served within its wait."""
    with frozen(topology.masters[0]._child):
        for driver in drivers:
            driver.hold(topology.key_on_each_master("connect")[1]).end()
            with driver.frozen():
                for number, flag in itertools.product(range(HUNG_REQUESTS), (False, True)):
                    driver.start(topology.key_on_each_master(f"{driver.library}:hung:{number}:{flag}")[0], wait=600, ephemeral=flag)
                blocks = [driver.start(topology.key_on_each_master(f"free:{flag}")[1], wait=0, ephemeral=flag) for flag in (False, True)]
            for free in blocks:
                free.await_grant().end()
                node.await_free(free.key)
            driver.kill()


def check_upstream_outage(drivers, server):
    """The upstream is away during a renewal and a call for another lock, whose release it delays for more than its lease."""
    holders = [driver.hold(f"{driver.library}:{flag}", ephemeral=flag, ttl=600) for driver in drivers for flag in (False, True)]
    server.shut_down()
    for block in [driver.start("new", ephemeral=True, ttl=1, wait=RENEWAL_INTERVAL_S + 1) for driver in drivers]:
        block.expect_end("UnavailableError")
    server.start()
    end_all(holders)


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
