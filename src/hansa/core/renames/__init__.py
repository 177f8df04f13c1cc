"""The names of the columns of an answer."""
