"""Carries out operator intents: drains, restarts and drill faults."""
