"""What the stages of an aggregation do to a client's update, as far as that client can tell.

SCAFFOLD and FedDyn keep a server state that must equal the mean of the clients' states. Both sides derive theirs from the updates,
so each client has to know its update as the server uses it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, final


@final
@dataclass(frozen=True)
class UpdateHandling:
    """What a stage does to a client's update.

    Args:
        effect: one of the following.

            - ``"known"``: the client can compute what becomes of its update, as with clipping, quantization or a mean.
            - ``"delayed"``: the client also keeps what was left out, and sends it later. This is error feedback; the
              residual is the entry ``"left"`` of the stage's state.
            - ``"unknown"``: the client cannot tell, as with noise or a robust rule.
            - ``"forged"``: a simulated attacker or an audit replaces the update. If it does, the client's state follows
              the update before this stage.
        reason: for an unknown effect, what the stage does, as a predicate such as "adds noise".
    """

    effect: Literal["known", "delayed", "unknown", "forged"] = "known"
    reason: str = ""


@final
@dataclass(frozen=True)
class UpdateTracking:
    """Declares that an algorithm's clients derive their state from what they sent, in the hook ``Algorithm.commit``.

    Args:
        replaces_error_feedback: whether that state makes up for what a compressor leaves out. Clients then keep no residual,
            which would count the same error twice. Otherwise a residual counts as sent, because it arrives in later rounds.
    """

    replaces_error_feedback: bool = False
