"""Times each feature through each interface, at two sizes, beside the system that a user would pick instead.

`features` has the table. Each feature takes its calls from a data set in `documents`, `fleet` or `agents`, and each
interface is a `Store` in `interfaces`, `frameworks` or `peers`. `measure` times the rows, and `report` ranks them.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The benchmark measures the client of this checkout, also if another one is installed.
sys.path.insert(0, str(ROOT / "clients/python"))
