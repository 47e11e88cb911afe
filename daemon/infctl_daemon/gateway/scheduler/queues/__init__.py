"""Admits requests, and holds them until a worker can start them."""
