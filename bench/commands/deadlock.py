"""Measures a search for a deadlock in a chain of 100 waits on one node. Prints the best of 200, and fails at 10 µs."""

import argparse

from .release_test import print_result


def main() -> int:
    argparse.ArgumentParser(prog="bench/run deadlock", description=__doc__).parse_args()
    return print_result(["-p", "lockgate-core", "a_chain_of_a_hundred"], "a chain of 100 waits: ")
