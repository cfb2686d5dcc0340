"""Whether the sites work in the new cluster, before DNS sends users there.

Volumes may still be loading when the traffic is due to move. Only the health URLs can tell whether the sites work
without them. If there is none that can be checked yet, the traffic waits for all volumes.

A source is *given up* if the restore goes on without it. Its pods stay at the gate, so a site may stay unhealthy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import not_
from typing import NamedTuple

from drkit.cluster.health_urls import check_any_address, compare_answer, resolve_url
from drkit.common.errors import RestoreFailed
from drkit.common.waiting import poll, run_within
from drkit.config.health_section import HealthUrl
from drkit.restore.cutover.fencing import traffic_plan
from drkit.restore.cutover.new_addresses import NewAddresses
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.traffic.model import PublicName
from drkit.target.traffic.moves import Move, PlannedMove

NO_HEALTH_URL = "no health URL shows whether the site works without it"

_HEALTHY_SECONDS = 300.0
"""Several times the load balancer's retries times its check interval, 45 s with Hetzner's defaults."""
_OUTAGE_PATIENCE = 0.2
"""The share of that time to wait if the user has given up data, so that the site may never become healthy."""
_ROUND_SECONDS = 90.0
"""For one request to each site."""


class SiteCheck(NamedTuple):
    """``find_problem`` requests a site, and returns an empty string if it works."""

    site: str
    find_problem: Callable[[], str]


class CheckHealth(Step):
    """Waits until every health URL responds where its users will arrive."""

    action = "health"
    title = "check every health endpoint"
    category = StepCategory.VERIFICATION

    through_balancer: bool

    def describe(self) -> str:
        return f"{self.title} through the new load balancer" if self.through_balancer else self.title

    def reason_to_wait(self, call: StepCall) -> str:
        return reason_to_hold_traffic(call)

    def run(self, call: StepCall) -> None:
        if problems := await_sites(call, partial(_health_checks, call)):
            with unless_data_is_given_up(call):
                raise RestoreFailed(
                    "\n".join([f"not healthy after {patience(call):.0f} s:", *problems.values()]),
                    "investigate with kubectl; DNS records were not changed",
                )


def reason_to_hold_traffic(call: StepCall) -> str:
    """Return why the traffic has to wait for the volumes that are loading; empty if the sites work without them."""
    checks = [*_health_checks(call), *_origin_checks(call)]
    if not checks:
        return NO_HEALTH_URL

    return "; ".join(_find_problems(checks).values())


def _health_checks(call: StepCall) -> Iterator[SiteCheck]:
    moves = call.context.shared(traffic_plan).moves
    addresses = NewAddresses(call)

    for health in call.context.config.health:
        planned = moves.get(health.host)

        if planned is None:
            yield SiteCheck(health.url, partial(check_any_address, health, addresses.of_cluster()))
        elif planned.move in {Move.TUNNEL, Move.EXTERNAL}:
            yield SiteCheck(health.url, partial(check_as_user, partial(check_health, health, planned.name), health.url))
        elif not is_checked_late(planned):
            yield SiteCheck(health.url, partial(check_health, health, planned.name, addresses.of_name(planned.name)))


def _origin_checks(call: StepCall) -> Iterator[SiteCheck]:
    """Yield checks for the health URLs behind a proxy. They can only delay the traffic until all volumes are loaded.

    A failure proves too little to stop the restore: the cluster may admit the machine of the backups, but not this one.
    """
    moves = call.context.shared(traffic_plan).moves
    addresses = NewAddresses(call)

    for health in call.context.config.health:
        planned = moves.get(health.host)
        if planned is None or not planned.name.is_proxied or not planned.name.direct_entrances:
            continue

        if answer := planned.name.direct_answer:
            yield SiteCheck(health.url, partial(compare_answer, answer, addresses.of_name(planned.name)))
        else:
            yield SiteCheck(health.url, partial(str, f"{health.host} can be checked only through its proxy"))


def is_checked_late(planned: PlannedMove) -> bool:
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


def _expects_outage(call: StepCall) -> bool:
    """Return whether a source is given up, and the user has agreed to that with an option."""
    request = call.context.request
    return bool(call.context.given_up and (request.accept_failures or request.give_up))


def patience(call: StepCall) -> float:
    """Return the seconds that the site gets to become healthy."""
    return _HEALTHY_SECONDS * _OUTAGE_PATIENCE if _expects_outage(call) else _HEALTHY_SECONDS


@contextmanager
def unless_data_is_given_up(call: StepCall) -> Iterator[None]:
    """Report a failed health check in the block as a partial restore, and go on, if the user has given up data.

    Otherwise one workload that waits for its data would hold back the traffic of all others.
    """
    try:
        yield
    except RestoreFailed as error:
        if _expects_outage(call):
            call.partial(call.step.id, reason=error.message, retry="check again once the waiting pods run")
            return

        if call.context.given_up:
            error.hint += "\nif the missing data is the cause, move the traffic anyway: --resume --allow-data-loss"
        raise
