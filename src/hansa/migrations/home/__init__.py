"""Readers and converters for the hub and node homes of release 0.1.0."""
