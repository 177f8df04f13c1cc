"""The form in which a federation's members receive a fleet's answer."""

from __future__ import annotations

from hansa.fleet.protocols.analytics import FleetAnswer
from hansa.remote.run import FLEET_ANSWER

FLEET_ANSWER.provide(FleetAnswer)
