"""What keeps a node's ledger true over time: its two copies, their recovery, freezing, and the history of queries.

:mod:`hansa.deployment.guard.privacy_ledger` checks runs against the ledger, and counts their answers.
"""
