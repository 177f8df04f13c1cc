"""The operations of expressions, as NumPy functions on whole columns."""
