"""The further tables of a site, which share the person column with its main table."""
