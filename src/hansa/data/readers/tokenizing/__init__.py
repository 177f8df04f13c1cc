"""The steps from a CSV file's bytes to its columns: decompression, text, fields and rows."""
