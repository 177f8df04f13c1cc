"""The execution of a compound query, whose parts share their exchanges."""
