from hansa.auditing import AttackOutcome as _AttackOutcome
from hansa.auditing import Leak as _Leak
from hansa.auditing import Membership as _Membership
from hansa.auditing import PropertyLeak as _PropertyLeak
from hansa.auditing import Reconstruction as _Reconstruction
from hansa.auditing import audit_attacks as _audit_attacks
from hansa.auditing import audit_leak as _audit_leak
from hansa.auditing import audit_membership as _audit_membership
from hansa.auditing import audit_property as _audit_property
from hansa.auditing import audit_run as _audit_run
from hansa.simulation.engine.message_log import MessageLog as MessageLog
from hansa.simulation.engine.message_log import mermaid as mermaid
from hansa.simulation.engine.network import Crash as Crash
from hansa.simulation.engine.network import Device as Device
from hansa.simulation.engine.network import Devices as Devices
from hansa.simulation.engine.network import FaultPlan as FaultPlan
from hansa.simulation.engine.network import NetworkPartition as NetworkPartition
from hansa.simulation.engine.scheduler import Failure as Failure
from hansa.simulation.replay import replay as replay
from hansa.simulation.run import Run as Run
from hansa.simulation.settings import Simulation as Simulation
from hansa.unlearning import UnlearningResult as _Forgotten
from hansa.unlearning import unlearn_party as _unlearn_party

# Names of 0.2.0
Forgotten = _Forgotten
forget_party = _unlearn_party
AttackOutcome = _AttackOutcome
Leak = _Leak
Membership = _Membership
PropertyLeak = _PropertyLeak
Reconstruction = _Reconstruction
audit_attacks = _audit_attacks
audit_leak = _audit_leak
audit_membership = _audit_membership
audit_property = _audit_property
audit_run = _audit_run

# Names of 0.3.0
Partition = NetworkPartition
