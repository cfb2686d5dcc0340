"""Revisions in messages: what the backup had, and which commits came after it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from drkit.common.text_format import join_truncated
from drkit.sources.objects.details import AppliedRevision

EARLIER_TIME: Final = "the restore went back to an earlier time"

_COMMIT: Final = re.compile(r"(?:^|sha1:|/|, )([0-9a-f]{40})\b")
"""A commit in the revision of Argo CD, or in Flux's ``BRANCH@sha1:COMMIT`` and the older ``BRANCH/COMMIT``."""
_SHORT_COMMIT: Final = 12
_MAX_LISTED: Final = 5


def describe_revert(backed_up: str, newest: str = "") -> str:
    """Return which revision the backup had, and how to find the commits to revert. An unknown revision is empty."""
    revisions = f"the backup had revision {_abbreviate(backed_up)}" if backed_up else "the backup has no revision"
    if newest and newest != backed_up:
        revisions += f", and the newest is {_abbreviate(newest)}"

    old_commits = _COMMIT.findall(backed_up)
    new_commits = _COMMIT.findall(newest)
    if len(new_commits) != len(old_commits):
        new_commits = ["HEAD"] * len(old_commits)

    ranges = [
        f"`git log {old[:_SHORT_COMMIT]}..{new[:_SHORT_COMMIT]}`"
        for old, new in zip(old_commits, new_commits, strict=True)
        if old != new
    ]
    if not ranges:
        return f"{revisions}; to keep what was restored, first declare it in Git again"
    return f"{revisions}; to keep what was restored, first revert the commits that change it in {' and '.join(ranges)}"


def describe_revisions(revisions: Sequence[AppliedRevision]) -> str:
    """Return each revision once, with the first reconciler that had applied it. Commits come before charts."""
    first_by_revision: dict[str, str] = {}
    for applied in sorted(revisions, key=lambda applied: not has_commit(applied.revision)):
        if applied.revision:
            first_by_revision.setdefault(applied.revision, applied.reconciler)

    texts = [f"{_abbreviate(revision)} ({reconciler})" for revision, reconciler in first_by_revision.items()]
    return join_truncated(texts, _MAX_LISTED) or "no known revision"


def has_commit(revision: str) -> bool:
    """Return whether a revision names a commit of Git, rather than a chart or an OCI artifact."""
    return _COMMIT.search(revision) is not None


def _abbreviate(revision: str) -> str:
    for commit in _COMMIT.findall(revision):
        revision = revision.replace(commit, commit[:_SHORT_COMMIT])
    return revision
