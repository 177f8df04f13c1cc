"""``hansa privacy-audit``: empirical audits that attack a simulated plan."""
