"""One-shot secure aggregation with a helper, for devices that appear once and cannot interact.

It has the arithmetic of :func:`~hansa.aggregation.two_server_sum`, but a device sends a single report::

    device -> gateway   y_i = x_i + PRG(k_i), and the seed k_i encrypted to the helper
    gateway -> helper   the encrypted seeds; the helper answers which reports it accepts
    gateway -> server   sum_i y_i over the accepted reports
    helper -> server    R = sum_i PRG(k_i) - noise, once per round
    server              sum_i y_i - R  =  sum_i x_i + noise

Devices, gateways and the helper are roles of the fleet protocols in :mod:`hansa.fleet.protocols`, which run these steps.
This stage selects them in a plan, and states their guarantee. A noise stage that follows it runs at the helper, and with
``server_noise`` once more at the server.

Sources: Huba et al., "Papaya: Practical, Private, and Scalable Federated Learning", MLSys 2022; Geoghegan et al.,
"Distributed Aggregation Protocol for Privacy Preserving Measurement", IETF draft (the helper, replay protection and the
minimum batch size). With a fleet's ``verify_norms``, reports also prove their norm; see :mod:`hansa.crypto.zk.pine`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final, final

from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, WeightHandling
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel
from hansa.core.protocol import Aggregation, Collected, CollectRequest, RoundContext, StageState
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Mean
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The server and the gateways may be malicious together, and may fabricate any number of devices; the helper is honest."
    " They then learn one noised sum per round, and which connections delivered a report. **Fabricated devices can fill a"
    " batch, so the minimum batch size protects nobody against them**: only the helper's noise does, which they cannot"
    " remove. A malicious helper alone sees seeds and no masked vector, so it learns no report. It knows the noise, however,"
    " and can remove it from the models that it downloads, so against it only the batch protects a device, unless"
    " ``server_noise`` is on. Then ε also holds for the models that the helper sees, provided that it does not accept one report"
    " at two gateways. **Together the"
    " helper and a gateway can read every report.** A federation keeps them on different machines, but cannot tell who"
    " owns those. With ``verify_norms``, the gateway and the helper check that each report's norm is in bounds, and learn"
    " nothing else from its proof. **Without it, one malicious device can shift the sum by any vector** and ruin the model,"
    " as a gateway or the helper always can. That weakens no other device's privacy. Only the app's admission tokens limit"
    " the number of an attacker's reports. The privacy unit is one installation, whose SDK clips its report and keeps the participation limits:"
    " a user who reinstalls the app, or has two devices, counts twice. A helper that is restored from a backup must not"
    " resume a run, because it has forgotten what it released. An attacker who later breaks X25519 could unmask the reports"
    " that it stored.",
    reveals=(
        Leak(
            f"{THE_SERVER} may also run the helper, and can then read each device's report without noise",
            Harm.RECORDS,
            when=lambda run: not run.component.independent_helper,
        ),
        Leak(
            f"{THE_SERVER} can isolate one device's report, by filling a sum with invented devices",
            Harm.RECORDS,
            when=lambda run: run.is_exact,
        ),
        Leak(
            "the operators of the helper and of a gateway can read each device's report if they collude",
            Harm.RECORDS,
            when=lambda run: run.component.independent_helper,
        ),
        Leak(
            "the helper knows the noise, so differential privacy does not hold against it",
            Harm.INFERENCE,
            when=lambda run: not run.is_exact and not run.component.server_noise,
        ),
    ),
)

_NEEDS_FLEET: Final = "helper_sum aggregates the reports of devices; write protocol = 'fleet', or use two_server_sum"


@final
@dataclass(frozen=True)
class HelperSum(Aggregation[Bounded, Mean[Bounded]]):
    """Secure aggregation of devices' reports with a helper. See :func:`helper_sum`."""

    independent_helper: bool = True
    server_noise: bool = field(default=False, kw_only=True)

    called: ClassVar[str] = "helper_sum"
    ordering_hint: ClassVar[str] = "a fixed-point sum needs bounded updates, so clip first"
    effect: ClassVar[str] = (
        "secure aggregation in one shot: the gateways add masked reports, and the helper adds the masks and any noise."
        " Neither sees a single report, but together they could see every one"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        """What a user must read before running the plan."""
        if self.independent_helper:
            return ()
        return (
            (
                "With independent_helper = false the server's operator may run the helper, and so could read single reports and"
                " remove the noise. A device takes part only if its app allows a single operator."
            ),
        )

    @property
    def messages(self) -> tuple[type[Message], ...]:
        return ()

    @property
    def answers(self) -> tuple[type[Message], ...]:
        return ()

    @property
    def is_secure(self) -> bool:
        return True

    @property
    def uniform(self) -> bool:
        return True

    @property
    def needs_synchronous_rounds(self) -> bool:
        return True

    def requirements(self) -> Requirements:
        """Return how the stage weights the devices."""
        return Requirements(weight_handling=WeightHandling("uniform", reason="a device's weight would reveal its data"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), name=self.called, privacy_warnings=self.privacy_warnings)

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        if not terms.has_devices:
            raise ConfigError(_NEEDS_FLEET)

    async def contribute(
        self, me: Party, to: str, context: RoundContext, value: Bounded, state: StageState
    ) -> StageState:
        """Raise ``ConfigError``: only a protocol without devices would call this."""
        raise ConfigError(_NEEDS_FLEET)

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[Bounded]]:
        """Raise ``ConfigError``: only a protocol without devices would call this."""
        raise ConfigError(_NEEDS_FLEET)


def helper_sum(*, independent_helper: bool = True, server_noise: bool = False) -> Aggregation[Bounded, Mean[Bounded]]:
    """Average the reports of a fleet's devices by one-shot secure aggregation. It is the default of a fleet.

    *Guarantees*: unless the helper colludes with the server or a gateway, these learn only one sum per round, with the
    noise that the helper has added. The module's threat model has the exact terms.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.helper_sum()

    Args:
        independent_helper: whether the helper must run on a machine of its own. With False it may run on the hub, for a
            fleet that has a single operator.
        server_noise: whether the server adds as much noise as the helper, so that ε holds against each of them. The noise's
            standard deviation grows by the square root of 2.
    """
    return HelperSum(independent_helper, server_noise=server_noise)
