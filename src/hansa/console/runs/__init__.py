"""The parts of the researcher's pages: a hub's rows for the table of runs, its filters, and a run's own page."""
