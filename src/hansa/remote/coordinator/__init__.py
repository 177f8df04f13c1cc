"""The submitter's own machine as the coordinator of a run with a driver.

Such a coordinator is an ordinary node without data, enrolled for one run. :mod:`.home` creates its home inside the
submitter's, and :mod:`.process` keeps it running as a child of the submitting command or Python process.
"""
