"""The four roles of a fleet protocol, and the messages that each accepts."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.protocol import Role, Withdraw, sent_by
from hansa.device.task import HELPER, SERVER
from hansa.fleet.protocols import messages
from hansa.fleet.protocols.gateway import run_gateway
from hansa.fleet.protocols.helper import HelperState, run_helper
from hansa.fleet.protocols.messages import DEVICE, GATEWAY
from hansa.fleet.protocols.settings import FleetTerms
from hansa.fleet.protocols.simulated_devices import Participation, run_device


def make_roles(terms: FleetTerms, learner: Learner, server: Role) -> dict[str, Role]:
    """Return the roles of a fleet, given the program, the state and the result of its ``server``."""
    server_receives: dict[type[Message], tuple[str, ...]] = {
        **server.receives,
        **sent_by(HELPER, kinds=(messages.SignedTask, messages.Tally, messages.MaskRelease)),
        **sent_by(GATEWAY, kinds=(messages.RoundStatus, messages.MaskedSum, messages.Published)),
        Withdraw: (HELPER, GATEWAY),
    }

    publications: tuple[type[Message], ...] = (messages.Publication,)
    arrivals: tuple[type[Message], ...] = (messages.Arrivals,)
    verdicts: type[Message] = messages.Verdicts
    if terms.protocol.verify_norms:
        publications += (messages.KeyedPublication,)
        arrivals += (messages.ProvenArrivals,)
        verdicts = messages.ProofVerdicts

    gateway = Role(
        partial(run_gateway, terms.protocol),
        receives={
            **sent_by(SERVER, kinds=(*publications, messages.StatusRequest)),
            messages.DeviceReport: (DEVICE,),
            **sent_by(HELPER, kinds=(verdicts, messages.Closing)),
        },
        invitations=publications,
        multi_party=True,
    )

    helper = Role(
        partial(run_helper, terms),
        receives={
            **sent_by(SERVER, kinds=(messages.TaskRequest, messages.Selection, messages.ReleaseRequest)),
            **sent_by(GATEWAY, kinds=arrivals),
        },
        invitations=(messages.TaskRequest, messages.ReleaseRequest),
        separate_from=(SERVER, GATEWAY) if terms.secure_sum.independent_helper else (),
        saves=HelperState,
    )

    device = Role(
        partial(run_device, learner, terms.aggregation),
        receives={messages.DeviceTask: (GATEWAY,)},
        invitations=(messages.DeviceTask,),
        multi_party=True,
        owns_data=True,
        verifies_signatures_of=(SERVER, HELPER),
        saves=Participation,
        row_dependence="none",
        anonymous=True,
    )

    return {SERVER: replace(server, receives=server_receives), GATEWAY: gateway, HELPER: helper, DEVICE: device}
