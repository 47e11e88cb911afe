"""Connections to engines, the connection pool, and the engines' frames."""
