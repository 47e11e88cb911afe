"""`infctl demo`: injects one fault into one stream and verifies its tokens."""
