"""Waiting for a process that need not be a child of the test."""

import ctypes
import os
import select

SYS_PIDFD_OPEN = 434


def open_pidfd(pid):
    """Return a descriptor that becomes readable when a process exits. Portable builds of Python lack ``os.pidfd_open``."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor


def exits(pid, within=20.0):
    """Return whether a process has exited, or does so within some seconds."""
    try:
        descriptor = open_pidfd(pid)
    except ProcessLookupError:
        return True

    try:
        return bool(select.select([descriptor], [], [], within)[0])
    finally:
        os.close(descriptor)
