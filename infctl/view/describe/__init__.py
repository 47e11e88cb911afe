"""The pages of `infctl describe`, one module per kind."""
