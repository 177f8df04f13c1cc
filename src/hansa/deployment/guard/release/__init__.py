"""For ``release = "manual"``: the runs whose results a node can have held, and its owner's requests about them."""
