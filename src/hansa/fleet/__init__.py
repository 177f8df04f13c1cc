"""Cross-device FL on the server's side: protocols, device graphs, the gateway and its intake.

What runs on a device is in :mod:`hansa.device`.
"""
