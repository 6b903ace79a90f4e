"""What both packages promise, in each of their libraries."""

import time

from application.expect import expect_equal
from harm.report import Failure
from harm.wait import eventually

# A lock that is left behind with this lease outlasts every wait of a test.
LONG = {"ttl": 600, "wait": 600}
CAPPED_LEASE_S = 2
CONFIG = f'[[lock_keys]]\nmatch = "capped:*"\nmax_ttl = "{CAPPED_LEASE_S}s"\n'


class Behaviour:
    def __init__(self, driver, node, server):
        self.driver = driver
        self.node = node
        self.server = server

    def steps(self):
        steps = [
            self.waiters_are_served_by_priority_with_rising_fences,
            self.shared_and_counted_locks_admit_several_holders,
            self.several_keys_are_held_together_or_not_at_all,
            self.refusals_are_typed,
            self.a_wait_outlasts_the_servers_limit_and_ends_with_a_freeze,
            self.nested_locks_share_an_owner_so_that_a_deadlock_is_found,
            self.a_task_that_its_block_does_not_await_causes_no_deadlock,
            self.tasks_inside_a_lock_exclude_each_other,
            self.nesting_on_the_same_key_keeps_the_outer_lock,
            self.a_forced_lock_is_reported_and_writes_nothing,
            self.a_grant_that_arrives_late_starts_no_work,
            self.locks_waits_and_releases_survive_a_kill_of_the_node,
            self.an_ephemeral_lock_is_lost_with_its_node,
            self.a_lock_outlasts_its_lease,
            self.a_loss_is_reported_before_a_capped_lease_ends_on_a_frozen_node,
            self.a_capped_permit_is_lost_by_its_own_lease,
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

    def shared_and_counted_locks_admit_several_holders(self):
        readers = [self.driver.hold("shared", shared=True) for _ in range(2)]
        self.driver.start("shared", wait=0).expect_end("LockTimeoutError")
        jobs = [self.driver.hold("counted", limit=3, permits=permits) for permits in (2, 1)]
        self.driver.start("counted", limit=3, wait=0.05).expect_end("LockTimeoutError")
        for block in readers + jobs:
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

    def a_wait_outlasts_the_servers_limit_and_ends_with_a_freeze(self):
        holder = self.driver.hold("impatient")
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "50ms")
        timeouts = self.node.call("LOCK.STATS")["timeouts"]
        waiter = self.driver.start("impatient", **LONG)
        eventually("the server has ended two waits", lambda: self.node.call("LOCK.STATS")["timeouts"] >= timeouts + 2)
        self.node.call("LOCK.CONFIG", "SET", "max_wait", "10m")
        holder.end()
        waiter.await_grant().end()
        self.node.call("LOCK.FREEZE", "frozen", "a reason")
        for wait in (0, 0.05):
            self.driver.start("frozen", wait=wait).expect_end("LockError", "FROZEN a reason")
        self.node.call("LOCK.THAW", "frozen")

    def refusals_are_typed(self):
        self.driver.start("lockgate:own").expect_end("LockError", "lockgate:")
        self.driver.start("any", wait=-1).expect_end("ValueError" if self.driver.library in ("threads", "asyncio") else "RangeError")
        holder = self.driver.hold("operator")
        waiter = self.driver.start("operator", **LONG)
        self.node.await_waiters("operator", 1)
        self.node.call("LOCK.CANCEL", "operator", self.node.call("LOCK.QUEUE", "operator")[0]["owner"])
        waiter.expect_end("LockCancelledError")
        holder.end()

    def nested_locks_share_an_owner_so_that_a_deadlock_is_found(self):
        ann = self.driver.hold("left")
        bob = self.driver.hold("right")
        survivor = ann.nest("right", **LONG)
        self.node.await_waiters("right", 1)
        bob.nest("left", priority="low", **LONG).expect_end("DeadlockError")
        bob.end()
        expect_equal("the owner of the nested lock", survivor.await_grant().owner, ann.owner)
        survivor.end()
        ann.end()

    def a_task_that_its_block_does_not_await_causes_no_deadlock(self):
        ann = self.driver.hold("first")
        bob = self.driver.hold("second")
        background = ann.spawn("second", **LONG)
        self.node.await_waiters("second", 1)
        nested = bob.nest("first", **LONG)
        self.node.await_waiters("first", 1)
        ann.end()
        nested.await_grant().end()
        bob.end()
        expect_equal("the task has its block's owner", background.await_grant().owner == ann.owner, False)
        background.end()

    def tasks_inside_a_lock_exclude_each_other(self):
        outer = self.driver.hold("outer")
        first = outer.spawn("inner").await_grant()
        second = outer.spawn("inner", **LONG)
        self.node.await_waiters("inner", 1)
        second.expect_no_grant()
        first.end()
        second.await_grant().end()
        outer.end()

    def nesting_on_the_same_key_keeps_the_outer_lock(self):
        outer = self.driver.hold("again")
        outer.nest("again", wait=0.05).expect_end("DeadlockError", "not re-entrant")
        outer.guard("SET", "again:data", "1")
        successor = outer.spawn("again", **LONG)
        self.node.await_waiters("again", 1)
        outer.end()
        successor.await_grant().end()

    def a_forced_lock_is_reported_and_writes_nothing(self):
        holder = self.driver.hold("forced", **LONG)
        holder.guard("SET", "forced:data", "early")
        self.node.call("LOCK.FORCE", "forced")
        holder.await_loss()
        holder.guard("SET", "forced:data", "late", error="LockLostError")
        holder.end("LockLostError")
        expect_equal("the guarded key", self.node.call("GET", "forced:data"), "early")
        # Nobody is told of a deletion on the server, so it shows at the next use of the lock.
        for is_guarded in (True, False):
            holder = self.driver.hold(f"deleted:{is_guarded}")
            self.server.client.delete(f"deleted:{is_guarded}")
            if is_guarded:
                holder.guard("SET", "forced:data", "late", error="LockLostError")
            holder.end("LockLostError")

    def a_grant_that_arrives_late_starts_no_work(self):
        ttl_s = 2
        self.node.call("LOCK.ACQUIRE", "late", "rival", "TTL", 600_000)
        waiter = self.driver.start("late", ttl=ttl_s, wait=600)
        self.node.await_waiters("late", 1)
        with self.driver.frozen():
            self.node.call("LOCK.RELEASE", "late", "rival")
            eventually("the waiter is granted the lock", lambda: self.node.call("LOCK.INFO", "late")["owner"])
            self.node.call("LOCK.FORCE", "late")
            eventually("the rival has the lock again", lambda: self.node.call("LOCK.ACQUIRE", "late", "rival", "TTL", 600_000))
            # The driver's clock must show that half of the lease has passed.
            time.sleep(ttl_s / 2)
        self.node.await_waiters("late", 1)
        waiter.expect_no_grant()
        self.node.call("LOCK.CANCEL", "late", self.node.call("LOCK.QUEUE", "late")[0]["owner"])
        waiter.expect_end("LockCancelledError")

    def locks_waits_and_releases_survive_a_kill_of_the_node(self):
        holder = self.driver.hold("kept", **LONG)
        reader = self.driver.hold("kept:shared", shared=True, **LONG)
        released = self.driver.hold("released", **LONG)
        waiter = self.driver.start("kept", **LONG)
        self.node.await_waiters("kept", 1)
        self.node.kill()
        unserved = self.driver.start("unserved", wait=0)
        released.end()
        unserved.expect_end("UnavailableError")
        self.node.start()
        self.node.await_free("released")
        self.node.await_waiters("kept", 1)
        eventually("the node renews both locks", lambda: self.node.call("LOCK.STATS")["bound_locks"] == 2)
        expect_equal("the fence", self.node.call("LOCK.INFO", "kept")["fence"], holder.fence)
        reader.end()
        holder.end()
        waiter.await_grant().end()

    def an_ephemeral_lock_is_lost_with_its_node(self):
        holder = self.driver.hold("ephemeral", ephemeral=True, **LONG)
        waiter = self.driver.start("ephemeral", ephemeral=True, **LONG)
        self.node.await_waiters("ephemeral", 1)
        self.node.kill()
        holder.await_loss()
        self.node.start()
        holder.end("LockLostError")
        waiter.await_grant().end()

    def a_lock_outlasts_its_lease(self):
        # A long stall of the machine can cost the lock. A package that does not renew it fails every attempt.
        for attempt in range(5):
            holders = [self.driver.hold(f"capped:renewed:{attempt}:{flag}", ephemeral=flag, **LONG) for flag in (False, True)]
            time.sleep(CAPPED_LEASE_S)
            if [holder.leave()["error"] for holder in holders] == [None, None]:
                return
        raise Failure("the lock was lost although its node ran")

    def a_loss_is_reported_before_a_capped_lease_ends_on_a_frozen_node(self):
        # A stall of the machine can exceed the margin, which is a tenth of the lease. A wrong clock fails every attempt.
        for attempt in range(5):
            key = f"capped:{attempt}"
            holder = self.driver.hold(key, **LONG)
            with self.node.frozen():
                expires_at = time.monotonic() + self.server.client.pttl(key) / 1000
                lost_at = holder.await_loss()
            holder.end("LockLostError")
            if lost_at < expires_at:
                return
        raise Failure(f"the loss was reported {lost_at - expires_at:.3f} s after the end of the lease")

    def a_capped_permit_is_lost_by_its_own_lease(self):
        self.node.call("LOCK.ACQUIRE", "permits", "rival", "TTL", 600_000, "LIMIT", 2)
        self.node.call("LOCK.CONFIG", "SET", "default_ttl", "1s", "max_ttl", f"{CAPPED_LEASE_S}s")
        holder = self.driver.hold("permits", limit=2, **LONG)
        self.node.kill()
        holder.await_loss()
        self.node.start()
        holder.end("LockLostError")
        self.node.call("LOCK.RELEASE", "permits", "rival")

    def a_cancellation_leaves_nothing_behind(self):
        for number in range(20):
            key = f"race:{number}"
            self.node.call("LOCK.ACQUIRE", key, "rival", "TTL", 600_000)
            waiter = self.driver.start(key, **LONG)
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
