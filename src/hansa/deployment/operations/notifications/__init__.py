"""Notifications of a hub or node about pending approvals, finished runs and expiring certificates and services."""
