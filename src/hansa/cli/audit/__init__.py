"""The ``hansa audit`` commands: audit logs and witnesses."""
