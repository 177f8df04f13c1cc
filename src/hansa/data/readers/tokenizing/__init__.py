"""Streaming decompression, and block-wise tokenizing of large CSV files."""
