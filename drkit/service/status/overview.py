"""The status as a user asks for it: what each application would lose right now, and when it last came back in a test.

An application is a namespace from the last backup's inventory. A database outside the cluster is one too. All other
sources, such as the datastore and the nodes' files, are the cluster's own, and make one row.

Each source belongs to one row. A database also counts in the row of each application that uses it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime

from drkit.backup.source_history import DayMark
from drkit.common.text_format import format_age, join_truncated
from drkit.config.sections import source_matches
from drkit.restore.engine.rehearsal_record import SYSTEM, Outcome
from drkit.service.status.model import ApplicationStatus, AssessedSource, ClusterStatus, PossibleLoss, UsedSource
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.kinds import content_of
from drkit.vault.points.applications import Application, Protection, is_among

CLUSTER_ROW = "the cluster itself"
"""No namespace can have this name."""

_CLUSTER_CONTENT = "changes"
_LEFT_OUT = frozenset({Protection.SKIPPED, Protection.NOT_COVERED})
_PLAIN_TYPES = {"claim": "volume", "hostPath": "directory"}
_MAX_NAMED = 2
_SECONDS_PER_MINUTE = 60
_MARKS_WORST_FIRST = (DayMark.FAILED, DayMark.PARTLY_FAILED, DayMark.BACKED_UP, DayMark.READ, DayMark.VERIFIED)


def summarize_applications(status: ClusterStatus) -> tuple[ApplicationStatus, ...]:
    """Return a row for each application, those with a problem first, and last one for the cluster."""
    existing = [source for source in status.sources if not source.removed]

    used = {application.name: _used_sources(application, existing) for application in status.applications}
    rows = [_namespace_row(application, used) for application in status.applications]
    for source in _unclaimed(existing, rows):
        if content_of(source.source):
            rows.append(ApplicationStatus(name=source.source, undo=source.source, parts=parts_of_dump(source.source)))

    cluster_rows = []
    if own_sources := _unclaimed(existing, rows):
        cluster_rows.append(ApplicationStatus(name=CLUSTER_ROW, parts=tuple(source.source for source in own_sources)))

    applications = [_assess(status, row, existing) for row in rows]
    applications.sort(key=lambda row: (not row.has_problem, not row.losses, row.name))
    return (*applications, *(_assess(status, row, existing) for row in cluster_rows))


def _unclaimed(sources: Iterable[AssessedSource], rows: Iterable[ApplicationStatus]) -> list[AssessedSource]:
    claimed = [part for row in rows for part in row.parts]
    return [source for source in sources if not is_among(source.source, claimed)]


def _used_sources(application: Application, existing: Sequence[AssessedSource]) -> set[str]:
    parts = [part for item in application.uses if item.source for part in parts_of_dump(item.source)]
    return {source.source for source in existing if is_among(source.source, parts) and content_of(source.source)}


def _namespace_row(application: Application, used: Mapping[str, set[str]]) -> ApplicationStatus:
    certain = {item.source for item in application.uses if not item.is_guess}

    uses = []
    for source in sorted(used[application.name]):
        others = tuple(name for name, sources in used.items() if source in sources and name != application.name)
        uses.append(UsedSource(source=source, is_guess=source not in certain, shared_with=others))

    return ApplicationStatus(
        name=application.name,
        undo=f"namespace/{application.name}",
        public_names=application.public_names,
        parts=tuple(part for item in application.data if item.source for part in parts_of_dump(item.source)),
        uses=tuple(uses),
        left_out=tuple(item for item in application.all_data if item.protection in _LEFT_OUT),
    )


def _assess(status: ClusterStatus, row: ApplicationStatus, existing: Iterable[AssessedSource]) -> ApplicationStatus:
    parts = (*row.parts, *(used.source for used in row.uses))
    sources = [source for source in existing if is_among(source.source, parts)]
    names = tuple(source.source for source in sources)

    # A database server's roles belong to it, but a user does not count them as its data.
    data = sources if row.name == CLUSTER_ROW else [source for source in sources if content_of(source.source)]
    losses = list(_find_losses(status, data))
    if _has_data_without_backup(status, row.name, names):
        losses.append(PossibleLoss(content="new data", seconds=None))

    rehearsal = _rehearsal_outcome(status, row)
    has_doubtful_source = any(source.unknown or _has_failure(status, source.source) for source in sources)
    has_uncovered_data = any(item.protection is Protection.NOT_COVERED for item in row.left_out)
    misses_a_backup = has_uncovered_data or any(loss.seconds is None for loss in losses)

    return row.replace(
        sources=names,
        losses=tuple(losses),
        has_problem=has_doubtful_source or misses_a_backup or rehearsal is Outcome.FAILED,
        rehearsal=rehearsal,
        data_restored_at=_all_restored_at(data),
        size=sum(source.size for source in sources),
        days=_mark_days(status, data),
    )


def _find_losses(status: ClusterStatus, sources: Iterable[AssessedSource]) -> Iterator[PossibleLoss]:
    """Yield the largest loss of each kind of content."""
    by_content: dict[str, list[AssessedSource]] = {}
    for source in sources:
        by_content.setdefault(content_of(source.source) or _CLUSTER_CONTENT, []).append(source)

    for content, similar in by_content.items():
        periods = [_unprotected_seconds(status, source) for source in similar]
        yield PossibleLoss(
            content=content,
            seconds=None if None in periods else max(filter(None, periods), default=0),
            is_unknown=any(source.unknown or source.is_unreadable for source in similar),
        )


def _unprotected_seconds(status: ClusterStatus, source: AssessedSource) -> int | None:
    """Return the age of the newest state that a restore can reach: that of the backup, or of an intact WAL archive."""
    ages = [source.age]
    for stream in status.continuous:
        if not stream.problem and source_matches(source.source, stream.source):
            ages.append(stream.lag_seconds)

    return min((age for age in ages if age is not None), default=None)


def _has_data_without_backup(status: ClusterStatus, name: str, sources: Sequence[str]) -> bool:
    """Return whether the inventory has found data whose first backup has yet to run."""
    items = [item for application in status.applications if application.name == name for item in application.all_data]

    for item in items:
        if item.protection in {Protection.FILES, Protection.DUMP} and item.source:
            parts = (*parts_of_dump(item.source), *item.fallback)
            if not any(is_among(source, parts) for source in sources):
                return True

    return False


def _has_failure(status: ClusterStatus, source: str) -> bool:
    """Return whether a failure is about this source. Its subject then has the name, as ``source/NAME/running`` does."""
    return any(f"/{source}/" in f"{finding.subject}/" for finding in status.findings if finding.is_failure)


def _rehearsal_outcome(status: ClusterStatus, row: ApplicationStatus) -> Outcome | None:
    record = status.rehearsal
    if record is None:
        return None

    if record.error:
        return Outcome.FAILED if row.name == CLUSTER_ROW else None

    outcomes = {application.name: application.outcome for application in record.applications}
    if row.name == CLUSTER_ROW:
        return outcomes.get(SYSTEM, Outcome.PASSED)

    # Its pods may be ready although its database did not come back.
    outcome = outcomes.get(row.name)
    misses_a_database = any(used.source not in record.verified for used in row.uses)
    return Outcome.NOT_JUDGED if outcome is Outcome.PASSED and misses_a_database else outcome


def _all_restored_at(sources: Iterable[AssessedSource]) -> datetime | None:
    times = [source.verified_at for source in sources]
    return None if None in times else min(filter(None, times), default=None)


def _mark_days(status: ClusterStatus, sources: Iterable[AssessedSource]) -> tuple[DayMark, ...]:
    """Return the worst mark of each day. A source without a mark may not have existed yet, and does not count."""
    histories = [status.history.marks[source.source] for source in sources if source.source in status.history.marks]

    return tuple(
        next((mark for mark in _MARKS_WORST_FIRST if mark in of_one_day), DayMark.NONE)
        for of_one_day in zip(*histories, strict=True)
    )


# The same words for the terminal and the page


def describe_loss(application: ApplicationStatus) -> list[str]:
    """Return phrases such as ``the last 5 h of files``, one for each amount that would be lost."""
    contents_by_amount: dict[str, list[str]] = {}
    for loss in application.losses:
        contents_by_amount.setdefault(_describe_amount(loss), []).append(loss.content)

    phrases = [amount.format(" and ".join(contents)) for amount, contents in contents_by_amount.items()]

    if application.left_out:
        names = [f"{_PLAIN_TYPES.get(item.type, item.type)} {item.name}" for item in application.left_out]
        phrases.append(f"not backed up: {join_truncated(names, _MAX_NAMED)}")

    # The address of its database may be in its image, so this must not read as "nothing".
    return phrases or ["no data found"]


def _describe_amount(loss: PossibleLoss) -> str:
    """Return a phrase with ``{}`` in place of the content."""
    if loss.is_unknown:
        return "{}: not known"
    if loss.seconds is None:
        return "{}: NO BACKUP"

    period = f"{max(loss.seconds, 0)} s" if loss.seconds < _SECONDS_PER_MINUTE else format_age(loss.seconds)
    return f"the last {period} of {{}}"


def describe_last_test(status: ClusterStatus, application: ApplicationStatus) -> str:
    """Return when an application last came back. Only a rehearsal starts it; a verification loads its data."""

    def ago(moment: datetime) -> str:
        return f"{format_age((status.at - moment).total_seconds())} ago"

    if status.rehearsal and application.rehearsal is Outcome.FAILED:
        return f"FAILED {ago(status.rehearsal.started)}"
    if status.rehearsal and application.rehearsal is Outcome.PASSED:
        return ago(status.rehearsal.started)
    if application.data_restored_at:
        return f"only its data, {ago(application.data_restored_at)}"

    return "not judged" if application.rehearsal is Outcome.NOT_JUDGED else "never"
