"""``hansa fleet``: keys and tokens for devices, and virtual devices."""
