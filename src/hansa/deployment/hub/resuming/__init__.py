"""Resuming a run with other parties than those that saved its checkpoint."""
