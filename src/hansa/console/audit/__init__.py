"""The audit pages: what left this machine, and the audit log with its in-browser proofs."""
