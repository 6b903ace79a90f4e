"""What must hold for a library under a fair rule, and to which libraries each scenario applies. A scenario takes a `Trial`."""

from collections.abc import Callable
from dataclasses import dataclass

from . import calls, contention, departures, fair_hold, order


@dataclass(frozen=True)
class Scenario:
    run: Callable
    applies_to: Callable = lambda library: True
    # It also runs directly on Redis, which shows that it expects nothing that the library cannot do there.
    has_control: bool = False


def _is_queued(library):
    return library.waiters == "queued"


def _waits(library):
    return library.waiters != "none"


def _is_woken(library):
    return _is_queued(library) and not library.sleep_ms


def _can_be_passed(library):
    """A library with its own queue keeps a departed waiter's turn, on Redis too."""
    return _waits(library) and not library.has_own_queue


def _has_waiters_on_one_client(library):
    return _is_queued(library) and library.can_share_client and not library.locks_locally


# The stages run one after another, so that the loads do not delay the pollers of the other scenarios.
WARM_UP = [Scenario(calls.warm_up)]
DEFAULT_STAGES = [
    [
        Scenario(order.across_nodes, _waits),
        Scenario(order.on_one_client, lambda library: _has_waiters_on_one_client(library) and not library.late_channel),
        Scenario(order.holder_in_a_loop, _is_queued),
        Scenario(order.threads_of_one_client, lambda library: library.is_redisson, has_control=True),
        Scenario(order.readers, lambda library: library.read_adapter),
        Scenario(calls.listed_holder, lambda library: library.waiters == "none"),
        Scenario(calls.try_lock, lambda library: library.has_try_lock),
        Scenario(calls.second_try, lambda library: library.is_redisson, has_control=True),
        Scenario(calls.undelayed_retries, _is_queued),
        Scenario(calls.whole_lease, lambda library: _waits(library) and library.waiters != "passthrough"),
        Scenario(departures.paused_waiter, lambda library: _is_queued(library) and _can_be_passed(library), has_control=True),
        Scenario(departures.cancelled_80_ms_before_release, lambda library: library.can_cancel, has_control=True),
        Scenario(departures.cancelled_20_ms_before_release, lambda library: library.can_cancel, has_control=True),
        Scenario(departures.cancelled_before_another, lambda library: library.can_cancel and _can_be_passed(library), has_control=True),
        Scenario(
            departures.cancelled_on_one_client,
            lambda library: library.can_cancel and _can_be_passed(library) and _has_waiters_on_one_client(library),
            has_control=True,
        ),
        Scenario(departures.forced_holder, _is_woken),
        Scenario(departures.expired_holder, _is_woken, has_control=True),
    ],
    [Scenario(contention.short_holds), Scenario(contention.long_holds, _waits)],
]
FAIR_HOLD_STAGES = [
    [
        Scenario(order.across_nodes, _is_queued),
        Scenario(fair_hold.delayed_retries, lambda library: _is_queued(library) and library.sleep_ms),
        Scenario(fair_hold.lease_bound, _is_queued),
    ],
]
