"""The operator's pages: members, invitations, and stopping or resuming runs."""
