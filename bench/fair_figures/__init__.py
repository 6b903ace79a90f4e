"""The measurements of bench/run fair. They run the libraries through the drivers of the tests."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/clients/python"))
