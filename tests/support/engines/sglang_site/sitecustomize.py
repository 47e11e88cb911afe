"""Test hooks for SGLang. Python imports this module at start-up when its folder is on PYTHONPATH.

SGLang spawns its ranks and its detokenizer, and each of them imports torch and SGLang again. Forking them instead
gives the same process tree for a fraction of the CPU time. That is safe here because the tests use no CUDA.

SIGUSR2 makes any process of the engine exit with code 0.
"""

import gc
import multiprocessing
import os
import signal

_set_start_method = multiprocessing.set_start_method
multiprocessing.set_start_method = lambda method, force=False: _set_start_method("fork", force=True)

# Otherwise a fifth of a start goes into searching the imported modules for garbage.
gc.set_threshold(100_000)
os.register_at_fork(before=gc.freeze)

signal.signal(signal.SIGUSR2, lambda number, frame: os._exit(0))
