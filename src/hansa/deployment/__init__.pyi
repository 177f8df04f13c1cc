from hansa.data.site.binding import Binding as Binding
from hansa.deployment.daemon.hub import run_hub as run_hub
from hansa.deployment.daemon.node import run_node as run_node
from hansa.deployment.guard.policy import Policy as Policy
from hansa.deployment.guard.policy import PolicyRule as PolicyRule
from hansa.deployment.hub.bootstrap import create as create
from hansa.deployment.hub.hub import Hub as Hub
from hansa.deployment.hub.service import serving as serving
from hansa.deployment.identity.credentials import Credentials as Credentials
from hansa.deployment.identity.invitation import read_invitation as read_invitation
from hansa.deployment.machine.settings import HubSettings as HubSettings
from hansa.deployment.machine.settings import NodeSettings as NodeSettings
from hansa.deployment.machine.settings import load_hub as load_hub
from hansa.deployment.machine.settings import load_node as load_node
from hansa.deployment.node.node import Node as Node
from hansa.deployment.node.predictions import predict as predict
from hansa.deployment.operations.doctor import Diagnostic as Diagnostic
from hansa.deployment.operations.doctor import diagnose as diagnose
from hansa.deployment.process.logs import Log as Log
from hansa.deployment.process.metrics import Metrics as Metrics
from hansa.deployment.transport.hub_client import Caller as Caller
from hansa.deployment.transport.hub_client import calling as calling
from hansa.deployment.transport.hub_client import join as join
from hansa.deployment.wire.api import Event as Event
from hansa.deployment.wire.api import Invite as Invite
from hansa.deployment.wire.api import Invited as Invited
from hansa.deployment.wire.api import ListRuns as ListRuns
from hansa.deployment.wire.api import RunList as RunList
from hansa.deployment.wire.api import RunView as RunView
from hansa.deployment.wire.api import Submit as Submit
from hansa.deployment.wire.api import Submitted as Submitted
from hansa.deployment.worker.process import Workers as Workers

# Names of 0.2.0
examine = diagnose

# Names of 0.3.0
Finding = Diagnostic
Rule = PolicyRule
