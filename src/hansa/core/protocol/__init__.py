"""The protocol interfaces: roles, their programs, and the messages that all protocols share.

A :class:`Protocol` assigns a program to each role. An :class:`Aggregation` is the subprotocol inside most of them:
n contributors each input an X, and the aggregator outputs a Y. Both are immutable values, and run unchanged in the
simulator and in a deployment.
"""

from hansa.core.protocol.aggregation import Aggregation as Aggregation
from hansa.core.protocol.aggregation import Collected as Collected
from hansa.core.protocol.aggregation import CollectRequest as CollectRequest
from hansa.core.protocol.base import Protocol as Protocol
from hansa.core.protocol.facts import AnalysisFacts as AnalysisFacts
from hansa.core.protocol.facts import BatchFacts as BatchFacts
from hansa.core.protocol.facts import EvaluationFacts as EvaluationFacts
from hansa.core.protocol.facts import FleetFacts as FleetFacts
from hansa.core.protocol.facts import NoiseFacts as NoiseFacts
from hansa.core.protocol.facts import ProtocolFacts as ProtocolFacts
from hansa.core.protocol.facts import VerticalFacts as VerticalFacts
from hansa.core.protocol.lookup import get_protocol_facts as get_protocol_facts
from hansa.core.protocol.messages import GONE as GONE
from hansa.core.protocol.messages import MAX_LISTED_PARTIES as MAX_LISTED_PARTIES
from hansa.core.protocol.messages import OBSERVER as OBSERVER
from hansa.core.protocol.messages import OWNER as OWNER
from hansa.core.protocol.messages import VERDICT_CODES as VERDICT_CODES
from hansa.core.protocol.messages import Excused as Excused
from hansa.core.protocol.messages import Numbered as Numbered
from hansa.core.protocol.messages import PredictionAnswer as PredictionAnswer
from hansa.core.protocol.messages import PredictionRequest as PredictionRequest
from hansa.core.protocol.messages import Progress as Progress
from hansa.core.protocol.messages import Quarantined as Quarantined
from hansa.core.protocol.messages import Release as Release
from hansa.core.protocol.messages import RowAnswer as RowAnswer
from hansa.core.protocol.messages import RowRequest as RowRequest
from hansa.core.protocol.messages import ScorecardAnswer as ScorecardAnswer
from hansa.core.protocol.messages import Verdict as Verdict
from hansa.core.protocol.messages import View as View
from hansa.core.protocol.messages import Withdraw as Withdraw
from hansa.core.protocol.role import Role as Role
from hansa.core.protocol.role import sent_by as sent_by
from hansa.core.protocol.round_context import NOTHING as NOTHING
from hansa.core.protocol.round_context import LocalStep as LocalStep
from hansa.core.protocol.round_context import RoundContext as RoundContext
from hansa.core.protocol.round_context import StageState as StageState

__all__ = [
    "Aggregation",
    "AnalysisFacts",
    "BatchFacts",
    "CollectRequest",
    "Collected",
    "EvaluationFacts",
    "Excused",
    "FleetFacts",
    "GONE",
    "LocalStep",
    "MAX_LISTED_PARTIES",
    "NOTHING",
    "NoiseFacts",
    "Numbered",
    "OBSERVER",
    "OWNER",
    "PredictionAnswer",
    "PredictionRequest",
    "Progress",
    "Protocol",
    "ProtocolFacts",
    "Quarantined",
    "Release",
    "Role",
    "RoundContext",
    "RowAnswer",
    "RowRequest",
    "ScorecardAnswer",
    "StageState",
    "VERDICT_CODES",
    "Verdict",
    "VerticalFacts",
    "View",
    "Withdraw",
    "get_protocol_facts",
    "sent_by",
]
