"""The review of a pending run, in words for the person who approves it.

The console's approval page and ``hansa pending RUN`` both render :func:`~hansa.deployment.node.review.overview.split_review`.
"""
