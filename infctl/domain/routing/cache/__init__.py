"""What is in which worker's cache, and which conversations may stay there."""
