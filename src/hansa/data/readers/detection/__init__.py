"""Detection of a table's layout and value formats from its content."""
