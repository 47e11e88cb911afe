"""`workers: N`: a supervisor that has the ports, and N processes that serve its connections (ADR 21)."""
