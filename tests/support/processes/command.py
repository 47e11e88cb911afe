"""The type of the `infctl(*words, stdin=, **env)` fixture, which returns the finished process."""

import subprocess
from typing import Protocol

# Before a command that is to be interrupted: a shell starts what it puts into the background deaf to SIGINT, and so
# tests and their children. Not with `preexec_fn`: code between fork and exec can hang or die in a process with threads.
DEFAULT_SIGINT = ("env", "--default-signal=INT")


class Run(Protocol):
    def __call__(self, *arguments: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]: ...
