"""The terminal dashboard. Only `infctl dashboard` imports it, because Textual is slow to load."""

import os

os.environ.setdefault("ESCDELAY", "25")  # milliseconds; Textual reads it at import time (see `terminal`)
