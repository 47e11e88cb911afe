"""A request's life cycle: its state machine, replay plans, takeover, and stall and poison detection."""
