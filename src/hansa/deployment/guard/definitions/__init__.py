"""The owner's approval of a plan's cohort and variables, for one run or for all runs with the same definitions."""
