"""One actor for each group that this node owns or is a member of."""
