"""The environment in which simulated engines import the code under test. Daemons do not pass on PYTHONPATH."""

import os
from pathlib import Path

_ROOT = Path(__file__).parents[3]

ENGINE_ENV = {"PYTHONPATH": os.pathsep.join([str(_ROOT), str(_ROOT / "daemon")])}
