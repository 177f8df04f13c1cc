"""What a worker finds out about the data before a run, for its owner and its node."""
