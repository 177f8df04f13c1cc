"""Runs an unchanged Flower ``ServerApp`` or script as a driver, in place of a SuperLink. Needs only flwr, NumPy and safetensors."""

import os

# flwr reads this when it is imported.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
