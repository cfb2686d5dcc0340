"""Waiting for the sites of the new cluster.

A source is *given up* if the restore goes on without it. Its pods stay at the gate, so a site may stay unhealthy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import not_
from typing import NamedTuple

from drkit.cluster.health_urls import check_any_address, compare_answer, resolve_url
from drkit.common.waiting import poll, run_within
from drkit.config.health_section import HealthUrl
from drkit.restore.cutover.fencing import traffic_plan
from drkit.restore.cutover.new_addresses import NewAddresses
from drkit.steps.base import StepCall
from drkit.target.traffic.model import PublicName
from drkit.target.traffic.moves import Move, PlannedMove

_HEALTHY_SECONDS = 300.0
"""Several times the load balancer's retries times its check interval, 45 s with Hetzner's defaults."""
_OUTAGE_PATIENCE = 0.2
"""The share of that time to wait if data is given up, so that the site may never become healthy."""
_ROUND_SECONDS = 90.0
"""For one request to each site."""


class SiteCheck(NamedTuple):
    """``find_problem`` requests a site, and returns an empty string if it works."""

    site: str
    find_problem: Callable[[], str]


def health_checks(call: StepCall) -> Iterator[SiteCheck]:
    """Yield a check for each configured health URL, except those for which ``needs_its_dns`` is true."""
    moves = call.context.shared(traffic_plan).moves
    addresses = NewAddresses(call)

    for health in call.context.config.health:
        planned = moves.get(health.host)

        if planned is None:
            yield SiteCheck(health.host, partial(check_any_address, health, addresses.of_cluster()))
        elif planned.move in {Move.TUNNEL, Move.EXTERNAL}:
            check = partial(check_health, health, planned.name)
            yield SiteCheck(health.host, partial(check_as_user, check, health.url))
        elif not needs_its_dns(planned):
            yield SiteCheck(health.host, partial(check_health, health, planned.name, addresses.of_name(planned.name)))


def needs_its_dns(planned: PlannedMove) -> bool:
    """Return whether a name's health URL works only once its traffic has moved.

    Behind a proxy, the cluster may have a certificate that only the proxy trusts, or no TLS at all.
    """
    return planned.is_indirect or (planned.move is Move.MANUAL and bool(planned.name.entrances))


def check_health(health: HealthUrl, name: PublicName, addresses: Sequence[str]) -> str:
    """Return the problem of a health URL. There is none if it answers as at the backup, such as with a login's 401."""
    problem = check_any_address(health, addresses)

    if problem and name.answer and name.answer.url == health.url:
        return compare_answer(name.answer, addresses)
    return problem


def check_as_user(check: Callable[[Sequence[str]], str], url: str) -> str:
    """Return the result of a check at the addresses that DNS has for a URL."""
    return check(resolve_url(url))


def await_sites(call: StepCall, list_checks: Callable[[], Iterable[SiteCheck]]) -> dict[str, str]:
    """Wait until each site has passed its checks once, and return the problems of those that have not in time."""
    seconds = patience(call)
    working: set[str] = set()
    reported: set[str] = set()

    def check_again() -> dict[str, str]:
        checks = [check for check in list_checks() if check.site not in working]
        problems = _find_problems(checks)
        working.update(check.site for check in checks if check.site not in problems)

        if problems and reported.isdisjoint(problems):
            site, problem = next(iter(problems.items()))
            reported.add(site)
            call.context.reporter.note(f"waiting up to {seconds:.0f} s for the sites: {problem}")
        return problems

    return poll(check_again, until=not_, seconds=seconds)


def _find_problems(checks: Sequence[SiteCheck]) -> dict[str, str]:
    results = run_within(_ROUND_SECONDS, {check: check.find_problem for check in checks})

    problems: dict[str, str] = {}
    for check in checks:
        if problem := results.get(check, f"{check.site} did not finish its answer"):
            problems.setdefault(check.site, problem)

    return problems


def patience(call: StepCall) -> float:
    """Return the seconds that the site gets to become healthy."""
    return _HEALTHY_SECONDS * _OUTAGE_PATIENCE if call.context.given_up else _HEALTHY_SECONDS
