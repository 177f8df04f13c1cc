"""What 0.2.0 renamed, moved or reordered. A place is ``"module"`` or ``"module:Class.method"``, by the module that defines it today."""

from typing import Final

_STORE: Final = "hansa.deployment.store.tables"
_WORKER: Final = "hansa.deployment.worker"
_ENGINE: Final = "hansa.horizontal.engine"
_STAGE_FLOW: Final = "hansa._compat.v0_1.stage_flow"
_FUNCTIONS: Final = "hansa._compat.v0_1.members"

NAMES: Final = {
    "hansa.core.message": {"tag_of": "hansa.core.message:tag_in"},
    "hansa.core.pipeline": {
        "compose": "hansa.core.pipeline_typing:compose",
        "Form": f"{_STAGE_FLOW}:Form",
        "FORMS": f"{_STAGE_FLOW}:FORMS",
    },
    "hansa.decentralized": {"weights_of": f"{_FUNCTIONS}:weights_of"},
    "hansa.deployment.identity": {"renewable": "hansa.deployment.identity:require_renewable"},
    "hansa.deployment.store": {
        "Power": "hansa.deployment.store:PowerLoss",
        "Task": "hansa.deployment.store:NodeRun",
        "WorkTable": "hansa.deployment.store:NodeRunTable",
    },
    _WORKER: {"Heard": f"{_WORKER}:Receiver", "Letter": f"{_WORKER}:Delivery"},
    "hansa.horizontal": {"Local": "hansa.horizontal:ClientRound"},
    f"{_ENGINE}.server": {
        "Local": "hansa.horizontal:ClientRound",
        "Slots": f"{_ENGINE}.algorithm:Slots",
        "moved": f"{_ENGINE}.algorithm:apply_mean_update",
        "PartyState": f"{_ENGINE}.client:PartyState",
    },
}
"""By module, where the value of each former name is now."""

ADVICE: Final = {
    "Form": "the type arguments of the stage's base class",
    "FORMS": "the type arguments of the stage's base class",
    "weights_of": "hansa.decentralized.mixing_matrix(graph)[peer]",
}
"""What to use instead of the :data:`NAMES` that only this package still defines."""

METHODS: Final = {
    "hansa.deployment.hub.hub:Hub": {
        "broken": "disk_failure",
        "guest": "streaming",
        "renewed": "renew_member",
        "require_counts": "require_valid",
    },
    "hansa.deployment.node.node:Node": {"broken": "disk_failure"},
    "hansa.deployment.store.database:Database": {"after": "after_commit", "at_once": "transaction"},
    f"{_STORE}.journal:Journal": {"heard": "record"},
    f"{_STORE}.mailbox:Mailbox": {
        "acknowledged": "acknowledge",
        "end": "end_run",
        "forget": "forget_peer",
        "known": "epoch_of",
        "meet": "greet",
        "met": "has_lane",
        "number": "next_number",
        "of": "brought_by",
        "part": "reset",
        "take": "accept",
    },
    f"{_STORE}.members:MemberTable": {
        "burn": "use_invitation",
        "certified": "add_certificate",
        "copies": "restorations",
        "counts": "is_valid",
        "found": "add_founder",
        "founded": "is_founder",
        "invite": "add_invitation",
        "known": "is_issued",
        "restored": "add_restoration",
        "saw": "set_seen",
        "used": "issued_for",
        "void": "void_invitations",
    },
    f"{_STORE}.node_runs:NodeRunTable": {
        "describe": "keep_described",
        "lapsed": "is_forgotten",
        "measure": "keep_shape",
        "offered": "add",
        "over": "ended_before",
        "set": "set_state",
        "started": "keep_start",
    },
    f"{_STORE}.runs:RunTable": {
        "answered": "set_answer",
        "counts": "count_by_status",
        "finished": "set_finished",
        "happened": "add_event",
        "over": "ended_before",
        "said": "sent_since",
        "seat": "add_seat",
        "unfinished": "count_unfinished",
        "unseat": "clear_answers",
    },
    f"{_WORKER}.journal:Journal": {"heard": "record"},
}
"""By class, the successor of each former method."""

METHOD_KEYWORDS: Final = {
    "hansa.deployment.hub.hub:Hub.renewed": {"word": "asked"},
    f"{_STORE}.journal:Journal.heard": {"word": "message"},
}
"""The parameters that were renamed together with one of the :data:`METHODS`."""

ATTRIBUTES: Final = {
    "hansa.core.protocol:Role": {"many": "multi_party"},
    "hansa.deployment.hub.hub:Hub": {"founder": "operator_renewal", "host": "supervisor", "power": "power_loss"},
    "hansa.deployment.node.node:Node": {"host": "supervisor", "power": "power_loss", "works": "runs"},
    "hansa.deployment.process.metrics:Metrics": {"worker_restarts": "workers_lost"},
    "hansa.deployment.store.database:Database": {"failed": "on_failure"},
    f"{_STORE}.mailbox:Mailbox": {"coming": "incoming"},
    "hansa.deployment.wire.worker_messages:Setup": {"letters": "deliveries"},
    f"{_WORKER}.journal:Journal": {"letters": "deliveries"},
}
"""By class, the successor of each former attribute."""

KEYWORDS: Final = {
    "hansa.deployment.daemon.hub:run_hub": {"told": "on_start"},
    "hansa.deployment.daemon.node:run_node": {"told": "on_start"},
    "hansa.deployment.hub.hub:Hub.enrol": {"word": "asked"},
    "hansa.deployment.hub.hub:Hub.invite": {"word": "request"},
    "hansa.deployment.store.database:Database.__init__": {"path": "place"},
    f"{_WORKER}.inline:InlineWorker.__init__": {"heard": "receive"},
    f"{_WORKER}.inline:InlineWorker.give": {"letter": "delivery"},
    f"{_WORKER}.inline:InlineWorkers.start": {"heard": "receive"},
    f"{_WORKER}.journal:Journal.__init__": {"letters": "deliveries"},
    f"{_WORKER}.journal:Journal.received": {"letter": "delivery"},
    f"{_WORKER}.process:Worker.__init__": {"heard": "receive"},
    f"{_WORKER}.process:Worker.give": {"letter": "delivery"},
    f"{_WORKER}.process:Workers.start": {"heard": "receive"},
    "hansa.learners.metrics:Metric.__call__": {"predicted": "score", "probabilities": "score", "scores": "score"},
    "hansa.monitoring.run_folder:RunFolder.write_checkpoint": {"frame": "snapshot"},
    "hansa.simulation.engine.message_log:MessageLog.delivered": {"letter": "incoming"},
}
"""By function or method, the successor of each former parameter."""

ORDERS: Final[dict[str, tuple[str, dict[str, type | str]]]] = {
    "hansa.deployment.guard.policy:Policy": (
        "protocols learners submitters data code servers require forbid digests least_parties most_rounds most_deadline approval lines",
        {"most_deadline": float, "approval": str},
    ),
    "hansa.deployment.machine.settings:HubSettings": (
        "listen address health log certificates limits data",
        {"health": "Address or None"},
    ),
    "hansa.deployment.machine.settings:NodeSettings": (
        "data policy limits listen address health log",
        {"listen": "Address or None"},
    ),
    f"{_ENGINE}.algorithm:Algorithm": ("step slots shared work report width confirmed", {"width": int}),
    "hansa.simulation.settings:Simulation": (
        "workers threads faults devices baselines on_failure checkpoint_every record digest",
        {"threads": int},
    ),
}
"""By dataclass, the former order of its fields, and the fields whose type no field now in that position accepts."""

SERIES: Final = {"hansa_worker_restarts_total": "hansa_workers_lost_total"}
"""The successor of each former Prometheus series."""

ADAPTERS: Final = {
    "hansa.aggregation.clipping": "stages:adapt_clip",
    "hansa.aggregation.weighted_mean": "stages:adapt_mean",
    "hansa.core.party": "protocols:adapt_party",
    "hansa.core.pipeline": "stages:adapt_pipeline",
    "hansa.core.pipeline_typing": "stages:adapt_compose",
    "hansa.core.protocol": "protocols:adapt_protocol",
    "hansa.data.federated": "members:adapt_federated_data",
    "hansa.deployment.identity.key_pinning": "members:adapt_pins",
    "hansa.deployment.process.metrics": "members:adapt_prometheus",
    "hansa.deployment.process.spool": "members:adapt_spool",
    "hansa.deployment.store.database": "members:adapt_database",
    f"{_STORE}.mailbox": "members:adapt_mailbox",
    "hansa.deployment.wire.worker_messages": "members:adapt_measured",
    "hansa.horizontal.cyclic": "members:adapt_cyclic",
    "hansa.learners.torch.learner": "members:adapt_torch",
    "hansa.monitoring.run_folder": "members:adapt_run_folder",
}
"""By module, the function of this package that restores what no table can express."""
