"""A gateway's spool: the folder through which its HTTP server and its runs' programs exchange tasks and reports.

The HTTP server is one process (:mod:`.server_side`), and each run's program is in a worker (:mod:`.program_side`). Any of
them may be killed at any point. A file is therefore complete before a row refers to it, and is deleted only after the last
row has stopped referring to it.

Reports are not synced to disk, which would cost more than receiving them. :mod:`.cleanup` discards them after a reboot.
"""
