"""Runs a Flower program that is a script, and not an app.

A script hands Flower its strategy and its clients in a call such as ``start_simulation``. Python objects cannot travel
between the parties, so each side runs the script itself, and Hansa takes the place of that call. The driver keeps the
server's arguments (:mod:`hansa.client.driver.flower.script`), and a party keeps the client
(:mod:`~hansa.client.flower_script.party`).
"""

import os

# flwr reads this when it is imported.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
