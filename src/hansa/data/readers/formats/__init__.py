"""Table sources, and the readers of spreadsheets, statistics packages, JSON Lines, Feather, libsvm and SQL."""
