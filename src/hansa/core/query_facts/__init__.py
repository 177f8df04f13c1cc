"""What an analytics query declares about itself. It is part of the core, because a node's guard imports no query."""
