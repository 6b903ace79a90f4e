"""Measures for how long an empty restart, a master's death and a resharding stop locking, and what long leases cost."""

import argparse

from harness import command
from harness.command import Part

from . import failures, long_leases, resharding


def main(parser: argparse.ArgumentParser) -> int:
    parts = {
        "restart": Part(failures.measure_restart),
        "failover": Part(failures.measure_failover),
        "resharding": Part(resharding.measure),
        "copies": Part(long_leases.measure),
    }
    return command.run(parser, parts)
