"""Durable hub and node state in SQLite or PostgreSQL, with group commit and one small accessor class per subject."""

from hansa.deployment.store.database import Database as Database
from hansa.deployment.store.power_loss import PowerLoss as PowerLoss
from hansa.deployment.store.tables.bundles import BundleTable as BundleTable
from hansa.deployment.store.tables.commitments import CommitmentTable as CommitmentTable
from hansa.deployment.store.tables.journal import Journal as Journal
from hansa.deployment.store.tables.mailbox import Mailbox as Mailbox
from hansa.deployment.store.tables.mailbox import Parcel as Parcel
from hansa.deployment.store.tables.members import Member as Member
from hansa.deployment.store.tables.members import MemberTable as MemberTable
from hansa.deployment.store.tables.node_runs import UNDER_WAY as UNDER_WAY
from hansa.deployment.store.tables.node_runs import NodeRun as NodeRun
from hansa.deployment.store.tables.node_runs import NodeRunTable as NodeRunTable
from hansa.deployment.store.tables.privacy_spend import ExpenseTable as ExpenseTable
from hansa.deployment.store.tables.privacy_spend import stored_expenses as stored_expenses
from hansa.deployment.store.tables.queries import QuestionTable as QuestionTable
from hansa.deployment.store.tables.runs import ACTIVE as ACTIVE
from hansa.deployment.store.tables.runs import LEFT as LEFT
from hansa.deployment.store.tables.runs import TERMINAL as TERMINAL
from hansa.deployment.store.tables.runs import Record as Record
from hansa.deployment.store.tables.runs import RunTable as RunTable
from hansa.deployment.store.tables.runs import Seat as Seat
from hansa.deployment.store.tables.served_rows import ServedRowsTable as ServedRowsTable

__all__ = [
    "ACTIVE",
    "LEFT",
    "TERMINAL",
    "UNDER_WAY",
    "BundleTable",
    "CommitmentTable",
    "Database",
    "ExpenseTable",
    "Journal",
    "Mailbox",
    "Member",
    "MemberTable",
    "Parcel",
    "PowerLoss",
    "QuestionTable",
    "Record",
    "RunTable",
    "Seat",
    "ServedRowsTable",
    "NodeRun",
    "NodeRunTable",
    "stored_expenses",
]
