"""A terminal driver that recognizes the Escape key sooner.

Escape also starts the arrow-key sequences, so it counts only when nothing follows. Textual checks for that every 100
ms, which would use up the whole latency budget of a key press.
"""

from codecs import getincrementaldecoder
from os import read
from selectors import EVENT_READ, SelectSelector

from textual import constants
from textual._xterm_parser import XTermParser
from textual.drivers.linux_driver import LinuxDriver

IDLE_POLL_SECONDS = 0.1  # seconds between checks for shutdown
READ_BYTES = 4096  # bytes


class TerminalDriver(LinuxDriver):
    """Checks for a lone Escape as soon as `ESCDELAY` has passed."""

    def run_input_thread(self) -> None:
        parser = XTermParser(self._debug)
        decode = getincrementaldecoder("utf-8")().decode
        with SelectSelector() as selector:
            selector.register(self.fileno, EVENT_READ)
            wait = IDLE_POLL_SECONDS
            while not self.exit_event.is_set():
                typed = decode(read(self.fileno, READ_BYTES)) if selector.select(wait) else ""
                for event in (*(parser.feed(typed) if typed else ()), *parser.tick()):
                    self.process_message(event)
                wait = constants.ESCAPE_DELAY + 0.001 if typed else IDLE_POLL_SECONDS
