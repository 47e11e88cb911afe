"""How the simulated model chooses its next token."""
