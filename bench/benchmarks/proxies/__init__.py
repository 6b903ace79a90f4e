"""Measures ordinary traffic through Lockgate, beside HAProxy in TCP mode."""

import argparse

from harness import command, machine
from harness.command import Options, Part

from . import applications, reads, tasks, traffic


def _haproxy(_: Options) -> list[str]:
    return [f"HAProxy {machine.version('haproxy', '-v')}"]


def main(parser: argparse.ArgumentParser) -> int:
    parts = {
        "traffic": Part(traffic.measure, _haproxy),
        "applications": Part(applications.measure, _haproxy),
        "tasks": Part(tasks.measure),
        "reads": Part(reads.measure, lambda options: [*_haproxy(options), f"twemproxy {machine.version('nutcracker', '--version')}"]),
    }
    return command.run(parser, parts, rows="kinds of traffic, set-ups and applications")
