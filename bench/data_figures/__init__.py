"""The measurements of bench/run data. They open the dashboard through the helpers of the tests."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/clients/python"))
