"""The page on which a node's owner approves or refuses runs."""
