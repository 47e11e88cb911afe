"""What the `wrong_token` fault does to the model's output."""

from dataclasses import dataclass

TOKEN_FAULT_MODES = ("weights", "decode", "rounding", "nan", "flat")


@dataclass(frozen=True)
class TokenFault:
    """`dp_rank` limits the fault to one data-parallel rank. The modes:

    weights     other tokens, with log probabilities that agree with them
    decode      the same, but the first token, which comes from the prefill, is right
    rounding    the second most likely token wins wherever it is close
    nan, flat   token 0, with log probabilities that are null or all equal
    """

    mode: str
    dp_rank: int | None = None

    def mode_at(self, dp_rank: int, position: int) -> str:
        """Return the mode for this output token of a request, or "" if it is not affected."""
        if self.dp_rank not in (None, dp_rank):
            return ""
        if self.mode == "decode":
            return "weights" if position else ""
        return self.mode
