"""The cluster snapshot and the facts derived from it."""
