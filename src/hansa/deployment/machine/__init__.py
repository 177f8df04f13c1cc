"""Components shared by hubs and nodes: the supervisor, settings, retention, tracing and upgrades."""
