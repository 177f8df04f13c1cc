"""A node's part in ``release = "manual"``: which runs it can hold, what its owner is shown, and the owner's decision."""
