"""Converts what any release has stored into today's form. No other package knows that there were earlier releases.

A conversion runs where a file or a home is opened, and the import contract "migrations" names those callers. It takes and returns
plain data or bytes wherever it can, so that it need not follow a refactoring.
"""
