"""What keeps a hub or node in service: diagnostics, health, notifications, backup and restore."""
