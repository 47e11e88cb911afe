"""The cost of tokens and requests in the gateway."""
