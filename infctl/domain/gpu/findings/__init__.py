"""The state machine that opens, settles and closes GPU findings."""
