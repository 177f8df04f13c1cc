"""Streaming decompression, and block-wise tokenizing of large CSV files."""


class IrregularCsv(Exception):
    """The file needs the reference parser, which either reads it or explains what is wrong."""
