"""Waiting for conditions."""

import time

import redis

from .report import Failure

TIMEOUT_S = 30
POLL_INTERVAL_S = 0.01


def poll_until(condition):
    """Returns whether `condition` has become true in time."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


def eventually(description, condition):
    """Ends the run unless `condition` becomes true. An error from a server or a socket counts as false."""
    last_error = None

    def attempt():
        nonlocal last_error
        try:
            return condition()
        except (redis.RedisError, OSError) as error:
            last_error = error
            return False

    if not poll_until(attempt):
        raise Failure(f"timed out waiting until {description}; the last error was {last_error!r}")
