"""The options that benchmarks share."""

import argparse
from pathlib import Path

RELEASE_BINARY = Path(__file__).resolve().parents[2] / "target/release/lockgate"


def parse_with_binary(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Adds `--lockgate`, and exits if that file is missing."""
    parser.add_argument("--lockgate", type=Path, default=RELEASE_BINARY, help="the binary to measure")
    options = parser.parse_args()
    if not options.lockgate.is_file():
        parser.error(f"{options.lockgate} is missing; run `make build`")
    return options
