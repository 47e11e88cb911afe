"""GPU samples, fault timelines, incidents and Xids."""
