"""Standing approvals of code bundles: one approval for several runs, in which named settings may vary."""
