"""What restricts a request's next token: its thinking budget first, then its grammar.

Both depend on the request's own output, so they start again in a replay unless that output is fed to them.
"""

import contextlib

from infctl_daemon.engine.sim.sampling.matcher import Matcher
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary

END_OF_THINKING = "</think>"


class Constraint:
    """`budget` tokens are free; END_OF_THINKING follows, and then a text that matches `pattern`, if there is one."""

    def __init__(self, vocab: Vocabulary, pattern: str | None, budget: int | None) -> None:
        self._vocab = vocab
        self._free = budget or 0
        self._closing = b"" if budget is None else END_OF_THINKING.encode()
        self._matcher: Matcher | None = None
        self.terminated = False  # the grammar has accepted the end of the text
        with contextlib.suppress(ValueError):
            self._matcher = Matcher(pattern) if pattern else None

    def allowed(self, *, may_end: bool) -> list[int]:
        """Return the tokens that may come next, or none if all may. Without `may_end`, it ends only if it must."""
        if self._free > 0:
            return []
        if self._closing:
            return self._vocab.tokens_of(self._closing[:1])
        if self._matcher is None:
            return []
        tokens = self._vocab.tokens_of(sorted(self._matcher.allowed()))
        if not tokens or (may_end and self._matcher.complete):
            tokens.append(min(self._vocab.eos, default=0))
        return tokens

    def accept(self, token: int) -> bool:
        """Advance over a token; return False if the grammar does not allow it."""
        if self._free > 0:
            self._free -= 1
        elif self._closing:
            self._closing = self._closing[1:]
        elif self._matcher is not None:
            self.terminated = not (data := self._vocab.bytes_of(token))
            return self._matcher.accept(data)
        return True
