"""The client port: its listener, its routes and the request pipeline."""
