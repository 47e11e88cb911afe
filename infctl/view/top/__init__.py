"""Documents and columns of `infctl top`."""
