"""The ledger of tool executions, its routes, and the guard against rewinding past a claimed call."""
