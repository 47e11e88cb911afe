"""What clients see when a worker, a gateway or a store fails."""
