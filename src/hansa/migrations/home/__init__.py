"""Converts the home of a hub or a node: :mod:`.upgrade` before its database is opened, and :mod:`.rows` afterwards."""
