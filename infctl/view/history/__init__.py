"""The request history: the gateways' answers as one, and its tables and documents."""
