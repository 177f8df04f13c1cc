"""What the hub reports about its runs: the facts in a run's folder, and the summaries in a table of runs."""
