"""Sizes of test data that follow drkit's constants, so that a larger buffer makes the tests larger too."""

from __future__ import annotations

import importlib
import pkgutil
import random
import re
from functools import cache

import drkit
from drkit.cluster.nodes import base as node
from drkit.cluster.sql import session
from drkit.common import streams

MEBIBYTE = 1024**2
_BORG_CHUNK_BYTES = 8 * MEBIBYTE
"""The most that Borg holds while it waits for its reader (Borg, "Chunker params")."""
_DATA_PACKAGES = re.compile(r"drkit\.(backup|cluster|common|restore|sources|steps|target|vault)\.")
_SIZE_NAME = re.compile(r"(?!_?(MAX|MIN)_)[A-Z_]*(BYTES|BLOCK|SIZE)")
_NO_BUFFERS = {
    "_NEARLY_FULL_BYTES",  # free space on a disk
    "_RESERVED_BYTES",  # the same
    "_MEMORY_BYTES",  # a resource limit of a sandbox
    "_DEFAULT_QUOTA_BYTES",  # a setting of etcd
    "_MERGE_BYTES",  # how much WAL goes into one archive
    "_DEFAULT_LIMIT_BYTES",  # a setting of PostgreSQL
    "FIRST_START_BYTES",  # whether a refill takes a volume for used
    "_UNANNOUNCED_BYTES",  # the growth of a volume at which the free space is looked up
}


@cache
def beyond_buffers() -> int:
    """Return a size in bytes above every buffer, and above every threshold at which drkit takes another path."""
    sizes = [streams._BLOCK * streams._READ_AHEAD_BLOCKS]
    for module in pkgutil.walk_packages(drkit.__path__, "drkit."):
        if _DATA_PACKAGES.match(module.name):
            constants = vars(importlib.import_module(module.name))
            names = set(filter(_SIZE_NAME.fullmatch, constants)) - _NO_BUFFERS
            sizes += [constants[name] for name in names if isinstance(constants[name], int)]

    return max(sizes) + _BORG_CHUNK_BYTES + streams._PIPE_BYTES + MEBIBYTE


def beyond_output_limits() -> int:
    """Return a size in bytes that fails if drkit collects it from a node or a pod instead of streaming it."""
    return max(node._MAX_OUTPUT_BYTES, session.MAX_OUTPUT_BYTES) + MEBIBYTE


def incompressible(size: int, *, seed: int = 0) -> bytes:
    """Return bytes that neither compress nor share a chunk with those of another seed."""
    return random.Random(seed).randbytes(size)  # noqa: S311 - data, not a secret
