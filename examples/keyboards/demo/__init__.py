"""``make demo-devices``: the keyboard example on a real fleet, which the visitor of a web page can join."""
