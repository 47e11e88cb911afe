"""Rules for operator actions: drains, intents, bulk operations and objectives."""
