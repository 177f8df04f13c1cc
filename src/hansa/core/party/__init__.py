"""The :class:`Party` interface: every side effect available to a role's program.

A program is a coroutine that takes a :class:`Party`. The simulator and the deployment runtime both implement the
interface, so the same program runs in either.
"""

from hansa.core.party.interface import BatchReceiver as BatchReceiver
from hansa.core.party.interface import Party as Party
from hansa.core.party.interface import SecureSumEmulation as SecureSumEmulation
from hansa.core.party.interface import Senders as Senders
from hansa.core.party.interface import accepts as accepts
from hansa.core.party.interface import broadcast as broadcast
from hansa.core.party.interface import format_kinds as format_kinds
from hansa.core.party.interface import format_senders as format_senders
from hansa.core.party.interface import get_secure_sum_emulation as get_secure_sum_emulation
from hansa.core.party.interface import is_due as is_due
from hansa.core.party.keys import fit_key as fit_key
from hansa.core.party.keys import public_rng as public_rng
from hansa.core.party.roster import Named as Named
from hansa.core.party.roster import Roster as Roster
from hansa.core.party.warm_start import HasParams as HasParams
from hansa.core.party.warm_start import apply_inputs as apply_inputs
from hansa.core.party.warm_start import get_initial_model as get_initial_model
from hansa.core.party.warm_start import require_fits as require_fits

__all__ = [
    "BatchReceiver",
    "HasParams",
    "Named",
    "Party",
    "Roster",
    "SecureSumEmulation",
    "Senders",
    "accepts",
    "apply_inputs",
    "broadcast",
    "fit_key",
    "format_kinds",
    "format_senders",
    "get_initial_model",
    "get_secure_sum_emulation",
    "is_due",
    "public_rng",
    "require_fits",
]
