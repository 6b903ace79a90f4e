"""What all packages promise while nothing fails, in each of their libraries and on every upstream."""

import itertools
import time

from application.expect import expect_equal
from servers.wait import eventually

from .driver import LONG
from .upstreams import Quorum, servers_with


class Behaviour:
    def __init__(self, driver, node, topology):
        self.driver = driver
        self.node = node
        self.topology = topology
        self.has_guard = not isinstance(topology, Quorum)

    def steps(self):
        steps = [
            self.waiters_are_served_by_priority_with_rising_fences,
            self.a_lock_tells_how_long_it_was_waited_for,
            self.shared_and_counted_locks_admit_several_holders,
            self.several_keys_are_held_together_or_not_at_all,
            self.only_the_highest_version_goes_on_waiting,
            self.a_call_for_any_key_holds_the_first_that_is_free,
            self.refusals_are_typed,
            self.a_wait_outlasts_the_servers_limit_and_ends_with_a_freeze,
            self.a_wait_in_the_mode_off_ends_with_the_lock_or_a_timeout,
            self.a_forced_lock_is_reported_and_writes_nothing,
            self.a_change_on_the_server_shows_at_the_next_use_and_costs_no_other_lock,
            self.a_block_that_never_ends_loses_its_lock_after_max_hold,
        ]
        if self.driver.library != "threads":
            steps.append(self.a_cancellation_leaves_nothing_behind)
        return [*steps, self.close_ends_waits_and_keeps_locks_until_their_blocks_end]

    def waiters_are_served_by_priority_with_rising_fences(self):
        holder = self.driver.hold("order")
        self.driver.start("order", wait=0).expect_end("LockTimeoutError")
        waiters = []
        for priority in ["low", None, "high"]:
            waiters.append(self.driver.start("order", **LONG, **({"priority": priority} if priority else {})))
            self.node.await_waiters("order", len(waiters))
        for waiter in reversed(waiters):
            holder.end()
            expect_equal("the fence has risen", waiter.await_grant().fence > holder.fence, True)
            holder = waiter
        holder.end()

    def a_lock_tells_how_long_it_was_waited_for(self):
        holder = self.driver.hold("waited")
        called_at = time.monotonic()
        waiter = self.driver.start("waited", **LONG)
        self.node.await_waiters("waited", 1)
        queued_at = time.monotonic()
        self.driver.start("waited", wait=0.05).expect_end("LockTimeoutError")
        least_s = time.monotonic() - queued_at
        holder.end()
        waited_s = waiter.await_grant().grant["waited"]
        expect_equal(f"{waited_s} s are the time from the call until the grant", least_s <= waited_s <= time.monotonic() - called_at, True)
        waiter.end()

    def shared_and_counted_locks_admit_several_holders(self):
        readers = [self.driver.hold("shared", shared=True) for _ in range(2)]
        self.driver.start("shared", wait=0).expect_end("LockTimeoutError")
        for block in readers:
            block.end()
        if isinstance(self.topology, Quorum):
            self.driver.start("counted", limit=3).expect_end("LockError", "LIMIT needs one master")
            return
        jobs = [self.driver.hold("counted", limit=3, permits=permits) for permits in (2, 1)]
        self.driver.start("counted", limit=3, wait=0.05).expect_end("LockTimeoutError")
        for block in jobs:
            block.end()

    def several_keys_are_held_together_or_not_at_all(self):
        holder = self.driver.hold("all:b")
        self.driver.start(["all:b", "all:a"], wait=0.05).expect_end("LockTimeoutError", "all:b")
        self.node.await_free("all:a")
        waiters = [self.driver.start(["all:b", "all:a", "all:b"], **LONG)]
        self.node.await_waiters("all:b", 1)
        waiters.append(self.driver.start(["all:a", "all:b"], **LONG))
        self.node.await_waiters("all:a", 1)
        holder.end()
        expect_equal("the fence of the first key", waiters[0].await_grant().fence, self.node.call("LOCK.INFO", "all:b")["fence"])
        waiters[0].end()
        waiters[1].await_grant()
        self.node.call("LOCK.FORCE", "all:b")
        waiters[1].await_loss()
        waiters[1].end("LockLostError")
        self.node.await_free("all:a")

    def only_the_highest_version_goes_on_waiting(self):
        key = f"version:{self.driver.library}"
        holder = self.driver.hold(key, supersede=0)
        older = self.driver.start(key, supersede=7, **LONG)
        self.node.await_waiters(key, 1)
        newer = self.driver.start(key, supersede=9, **LONG)
        older.expect_end("LockSupersededError", "version 9")
        self.driver.start(key, supersede=0, **LONG).expect_end("LockSupersededError")
        holder.end()
        newer.await_grant().end()

    def a_call_for_any_key_holds_the_first_that_is_free(self):
        keys = ["{any}:c", "{any}:b", "any:a"]
        holders = [self.driver.start_any([*keys, keys[0]], ephemeral=number == 1).await_grant() for number in range(3)]
        expect_equal("the granted keys", [holder.grant["key"] for holder in holders], keys)
        self.driver.start_any(keys, wait=0.05).expect_end("LockTimeoutError", keys[0])
        cancelled = self.driver.start_any(keys, **LONG)
        self.node.await_waiters(keys[1], 1)
        self.node.call("LOCK.CANCEL", keys[1], self.node.call("LOCK.QUEUE", keys[1])[0]["owner"])
        cancelled.expect_end("LockCancelledError")
        waiter = self.driver.start_any(keys, **LONG)
        self.node.await_waiters(keys[1], 1)
        holders.pop(1).end()
        expect_equal("the key after a wait", waiter.await_grant().grant["key"], keys[1])
        expect_equal("its fence", waiter.fence, self.node.call("LOCK.INFO", keys[1])["fence"])
        if self.has_guard:
            waiter.guard("SET", "{any}:data", "mine")
        # A lock that is taken through it enters only the key that it has got.
        waiter.through(keys[1], wait=0).await_grant().end()
        waiter.through(keys[0], wait=0).expect_end("LockTimeoutError")
        self.node.call("LOCK.FORCE", keys[1])
        waiter.await_loss()
        waiter.end("LockLostError")
        for holder in holders:
            holder.end()
        for key in keys:
            self.node.await_free(key)

    def a_wait_outlasts_the_servers_limit_and_ends_with_a_freeze(self):
        holder = self.driver.hold("impatient")
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "50ms")
        requests = self.node.call("LOCK.STATS")["total_requests"]
        waiter = self.driver.start("impatient", **LONG)
        eventually("the server has ended two waits", lambda: self.node.call("LOCK.STATS")["total_requests"] >= requests + 3)
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "10m")
        holder.end()
        waiter.await_grant().end()
        self.node.call("LOCK.FREEZE", "frozen", "a reason")
        for wait in (0, 0.05):
            self.driver.start("frozen", wait=wait).expect_end("LockError", "FROZEN a reason")
        self.node.call("LOCK.THAW", "frozen")

    def refusals_are_typed(self):
        self.driver.start("lockgate:own").expect_end("LockError", "lockgate:")
        # A duration cannot be negative in Rust.
        if self.driver.library != "rust":
            self.driver.start("any", wait=-1).expect_end("ValueError")
        self.driver.start("any", max_hold=0).expect_end("ValueError")
        holder = self.driver.hold("operator")
        waiter = self.driver.start("operator", **LONG)
        self.node.await_waiters("operator", 1)
        self.node.call("LOCK.CANCEL", "operator", self.node.call("LOCK.QUEUE", "operator")[0]["owner"])
        waiter.expect_end("LockCancelledError")
        holder.end()

    def a_forced_lock_is_reported_and_writes_nothing(self):
        holder = self.driver.hold("{f}:lock", **LONG)
        if self.has_guard:
            holder.guard("SET", "{f}:data", "early")
            # This WRONGTYPE is about the command's key, and no loss.
            holder.guard("LPUSH", "{f}:data", "item", error="ResponseError")
            holder.guard("GET", "{f}:data")
        self.node.call("LOCK.FORCE", "{f}:lock")
        holder.await_loss()
        holder.guard("SET", "{f}:data", "late", error="LockLostError")
        holder.end("LockLostError")
        if self.has_guard:
            expect_equal("the guarded key", self.node.call("GET", "{f}:data"), "early")

    def a_change_on_the_server_shows_at_the_next_use_and_costs_no_other_lock(self):
        bystander = self.driver.hold("bystander", ephemeral=True)
        replacements = [(), ("SET", "rival"), ("SET", "rival", "EX", 600), ("RPUSH", "item")]
        for number, (replacement, is_guarded) in enumerate(itertools.product(replacements, {False, self.has_guard})):
            key = f"{{f}}:changed:{self.driver.library}:{number}"
            holder = self.driver.hold(key, ephemeral=True)
            for server in servers_with(self.topology, key):
                server.client.delete(key)
                if replacement:
                    server.client.execute_command(replacement[0], key, *replacement[1:])
            if is_guarded:
                holder.guard("SET", "{f}:data", "late", error="LockLostError")
            holder.end("LockLostError")
        bystander.end()

    def a_wait_in_the_mode_off_ends_with_the_lock_or_a_timeout(self):
        holder = self.driver.hold("off")
        waiter = self.driver.start("off", **LONG)
        self.node.await_waiters("off", 1)
        self.node.call("LOCK.CONFIG", "SET", "mode", "off")
        self.driver.start("off", wait=0.15).expect_end("LockTimeoutError")
        holder.end()
        waiter.await_grant().end()
        self.node.call("LOCK.CONFIG", "SET", "mode", "on")

    def a_block_that_never_ends_loses_its_lock_after_max_hold(self):
        holder = self.driver.hold("abandoned", max_hold=0.05, ttl=3)
        successor = self.driver.hold("abandoned", **LONG)
        holder.await_loss()
        holder.send_end()
        holder.expect_end("LockLostError", "maximum hold time")
        successor.end()

    def a_cancellation_leaves_nothing_behind(self):
        self.node.call("LOCK.ACQUIRE", "race:busy", "rival", "TTL", 600_000)
        for number, is_any in itertools.product(range(3), (False, True)):
            key = f"race:{number}:{is_any}"
            self.node.call("LOCK.ACQUIRE", key, "rival", "TTL", 600_000)
            waiter = self.driver.start_any(["race:busy", key], **LONG) if is_any else self.driver.start(key, **LONG)
            self.node.await_waiters(key, 1)
            if number == 0:
                waiter.cancel()
                self.node.await_waiters(key, 0)
                self.node.call("LOCK.RELEASE", key, "rival")
            else:
                # The driver finds the cancellation and the grant together.
                with self.driver.frozen():
                    waiter.cancel()
                    self.node.call("LOCK.RELEASE", key, "rival")
            waiter.expect_end("cancelled")
            self.node.await_free(key)
        self.node.await_waiters("race:busy", 0)
        self.node.call("LOCK.RELEASE", "race:busy", "rival")

    def close_ends_waits_and_keeps_locks_until_their_blocks_end(self):
        holder = self.driver.hold("closed", **LONG)
        waiter = self.driver.start("closed", **LONG)
        self.node.await_waiters("closed", 1)
        self.driver.send("close")
        self.driver.take("locks", "closed")
        waiter.expect_end("LockCancelledError")
        holder.await_loss()
        self.driver.start("other").expect_end("LockCancelledError")
        expect_equal("the holder", self.node.call("LOCK.INFO", "closed")["owner"], holder.owner)
        holder.end("LockLostError")
        self.node.await_free("closed")
