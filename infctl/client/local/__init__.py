"""A complete cluster on the local machine, for `infctl dev`, the demo and drills."""
