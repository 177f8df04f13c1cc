"""The page on which a node's owner approves or rejects runs."""
