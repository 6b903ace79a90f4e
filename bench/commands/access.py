"""Measures the check of usual commands against the permissions of the role app. Fails at 100 ns, and at an allocation."""

import argparse

from .release_test import print_result


def main() -> int:
    argparse.ArgumentParser(prog="bench/run access", description=__doc__).parse_args()
    return print_result(["--test", "access_cost"], "a check")
