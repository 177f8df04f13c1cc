"""A run's results as members get them: finding, previewing, fetching and predicting."""
