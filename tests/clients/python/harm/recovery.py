"""What a recovery may do to a key."""

from dataclasses import dataclass, field

# A node knows the end of a lease only to within its round trips. The expiries that a key can have are much further apart than this.
RESTORED_LEASE_TOLERANCE_MS = 300_000
# lua/restore.lua leaves a long lease as it is if no more than this is missing.
IGNORED_LEASE_DIFFERENCE_MS = 50


@dataclass
class LockFacts:
    """What the traffic knows about its keys. A key that is not in `keys` is data."""

    keys: set = field(default_factory=set)
    # The keys that are taken with LOCK.*. The control does not have them.
    native: set = field(default_factory=set)
    # The keys whose present lease the failover guarantee covers.
    protected: set = field(default_factory=set)
    # The tokens that were released by a call that carried them.
    released: set = field(default_factory=set)
    # For a key whose latest write Redis lost in an earlier fault: what that write had made of it.
    lost_writes: dict = field(default_factory=dict)

    def may_delete(self, key, entry):
        return key in self.native or entry.value in self.released


def is_same_lease(entry, other):
    return entry is not None and entry.matches(other, RESTORED_LEASE_TOLERANCE_MS)


def is_lengthened_by_stall(before, after, stall_max_ms):
    """Whether a lease differs only by the time that its restore took to reach the master."""
    if before is None or not before.matches(after, stall_max_ms):
        return False
    return after.expires_at_ms - before.expires_at_ms > IGNORED_LEASE_DIFFERENCE_MS


def classify_loss_recovery(key, facts, before, loaded, after):
    """Returns the broken promise, or None. The entries are the key before the fault, in the data that Redis loaded, and after the recovery."""
    is_restored = is_same_lease(before, after) or is_same_lease(facts.lost_writes.get(key), after)
    if key not in facts.keys:
        return None if after == loaded else "a recovery changed data"
    if key in facts.protected and not is_restored:
        return "a held lock was not restored"
    if after == loaded:
        return None
    if after is not None and not is_restored:
        return "rule 3, a key was restored to an earlier state"
    # The key's latest state replaces any earlier one.
    if after is None and not facts.may_delete(key, loaded):
        return "rule 2, a recovery deleted a value that no call with its token had released"
    return None
