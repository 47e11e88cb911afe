"""One generation, its committed tokens and its attempts."""
