"""Restarts, failovers and restores of both sides, each followed by a check of what it did to the keys."""

import time
from typing import NamedTuple

from servers.wait import eventually

from .recovery import classify_loss_recovery, is_lengthened_by_stall, is_same_lease
from .snapshot import take_snapshot


class Backup(NamedTuple):
    files: dict
    snapshot: dict


class Faults:
    def __init__(self, comparison):
        self._comparison = comparison
        self._subject = comparison.subject
        self._facts = comparison.facts
        self._report = comparison.report

    def restart(self):
        self._inject_lossless(lambda side: side.topology.restart())

    def fail_over(self):
        # A node can read a lock on the old master after the promotion. The new master lacks that read's number, so the lease is restored.
        self._inject_lossless(lambda side: side.topology.fail_over(), restorable_keys=self._facts.keys)

    def restart_node(self, number):
        self._inject_lossless(lambda side: side.nodes and side.restart_node(number))

    def restart_with_node(self):
        """Kills a node that has granted a short lease, restarts the servers with their data, and waits for the restart guard."""
        with self._comparison.timers.suspended():
            for side in self._comparison.sides:
                for node in side.nodes[:1]:
                    node.call("LOCK.ACQUIRE", "probe:guard", "probe", "TTL", 60_000)
                    node.call("LOCK.RELEASE", "probe:guard", "probe")
                    node.kill()
                side.topology.restart()
                for node in side.nodes[:1]:
                    node.start()
                for node in side.nodes:
                    eventually("the guard has begun", lambda node=node: b"end-guard" in (node.call("LOCK.HEALTH")[b"grant_obstacle"] or b""))
                if not side.nodes:
                    side.settle()

    def restart_empty(self):
        self._inject_loss(lambda side: side.topology.restart_empty(), loaded={})

    def back_up(self):
        files = {side: side.topology.back_up() for side in self._comparison.sides}
        return Backup(files, take_snapshot(self._subject.topology))

    def flush(self):
        self._comparison.run("FLUSHALL", lambda side: bool(side.clients[0].flushall()))
        self._facts.protected.clear()
        self._facts.lost_writes.clear()

    def restore(self, backup):
        self._inject_loss(lambda side: side.topology.restore(backup.files[side]), loaded=backup.snapshot)

    def _inject_lossless(self, fault, restorable_keys=()):
        started = time.monotonic()
        before, after = self._inject(fault)
        duration_ms = (time.monotonic() - started) * 1000
        for key in sorted(before.keys() | after.keys()):
            if key in restorable_keys and is_lengthened_by_stall(before.get(key), after.get(key), duration_ms):
                self._comparison.copy_expiry_to_control(key, after[key])
            elif before.get(key) != after.get(key):
                change = f"{key} was {before.get(key)}, and is {after.get(key)}"
                self._report.add("rule 1, a fault that lost no write changed a key", change)
        self._comparison.compare_keys()

    def _inject_loss(self, fault, loaded):
        if not self._subject.nodes:
            self._facts.protected.clear()
        before, after = self._inject(fault)
        for key in sorted(before.keys() | loaded.keys() | after.keys()):
            if broken := classify_loss_recovery(key, self._facts, before.get(key), loaded.get(key), after.get(key)):
                change = f"{key} was {before.get(key)}, Redis loaded {loaded.get(key)}, and it is {after.get(key)}"
                self._report.add(broken, change)
            elif after.get(key) != loaded.get(key) and key not in self._facts.native:
                self._comparison.copy_to_control(key, after.get(key))
            if key in before and not is_same_lease(before[key], after.get(key)):
                self._facts.lost_writes.setdefault(key, before[key])
        self._comparison.compare_keys()

    def _inject(self, fault):
        """Returns the subject's keys before the fault and after the recovery."""
        before = take_snapshot(self._subject.topology)
        with self._comparison.timers.suspended():
            for side in self._comparison.sides:
                fault(side)
                side.settle()
        for node in self._subject.nodes:
            if conflicts := node.call("LOCK.STATS")[b"reclaim_conflicts"]:
                self._report.add("rule 3, a conflict was counted", f"{node.name} has {conflicts}")
        return before, take_snapshot(self._subject.topology)
