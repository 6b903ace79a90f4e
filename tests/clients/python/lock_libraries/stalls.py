"""Measures how long the machine has delayed the processes of a test."""

import asyncio
import time

PROBE_INTERVAL_S = 0.025


class Stalls:
    """A probe is a call that passes through some of the processes, and normally returns at once."""

    def __init__(self, probes):
        self._probes = probes
        # When each round of probes has ended, and how much later than planned.
        self._rounds = []

    async def measure(self):
        """Runs until it is cancelled. Only the system clock counts the time for which the whole machine was suspended."""
        while True:
            started = time.time()
            await asyncio.sleep(PROBE_INTERVAL_S)
            await asyncio.gather(*(probe() for probe in self._probes))
            self._rounds.append((time.monotonic(), time.time() - started - PROBE_INTERVAL_S))

    async def longest_s(self, since):
        """The longest stall, including one that is not over yet."""
        now = time.monotonic()
        while not self._rounds or self._rounds[-1][0] < now:
            await asyncio.sleep(PROBE_INTERVAL_S)
        return max(stall_s for ended, stall_s in self._rounds if ended >= since)
