"""The addresses of the console. Each turns its arguments into requests, and renders their last answers.

The *worker*, a separate process that has drkit's keys, answers the requests.
No route waits for the worker: a result is None until its first answer has arrived. The first argument of ``render``
and ``frame`` is the page's entry in the menu. ``console_app.py`` has checked the login before a route runs.
"""

from __future__ import annotations

import secrets
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any, TypeVar, cast

import flask
from werkzeug.wrappers import Response

from drkit.availability.audit import report as audit_report
from drkit.availability.audit.runbook_pages import render_printable_page
from drkit.availability.drill.report.verdict_page import render_verdict_page
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.pages import read_asset, render_page
from drkit.common.user_time import parse_user_time
from drkit.restore.engine import report_output
from drkit.restore.rehearsal.report import render_report as render_rehearsal_report
from drkit.service.console.pages.application import ShowApplication
from drkit.service.console.pages.browse import PAGE_SIZE, DiffPoints, FindItems, ListItems, ListPoints, ShowItem
from drkit.service.console.pages.drills import ListDrills, ShowDrill
from drkit.service.console.pages.jobs import ListJobs, ShowJobLog, StartJobs
from drkit.service.console.pages.plan import ListChoices, PlanRestore
from drkit.service.console.pages.reports import ListRunbooks, ShowAudit, ShowRunbook, ShowStatus
from drkit.service.console.pages.restores import ListRestores, ShowRestore
from drkit.service.console.pages.time_line import LANES, ShowTimeLine
from drkit.service.console.request import ConsoleRequest
from drkit.service.console.server.page_view import PageView
from drkit.service.status.overview import describe_last_test, describe_loss
from drkit.service.status.report import render_status_html
from drkit.sources.kinds import find_kind

Q = TypeVar("Q", bound=ConsoleRequest[Any])

routes = flask.Blueprint("console", __name__)

_ADOPTION_TIME = timedelta(minutes=30)
"""How long the page of an ended restore reloads: an adoption or ``--resume`` may still change its report."""
_ASSET_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


@routes.get("/")
def _overview() -> str:
    status = _view().ask(ShowStatus())
    if status is None:
        return _view().render_waiting("Overview")

    # The status may be a minute old, and must not contradict the banner above it.
    status = status.replace(health=_view().cluster_health() or status.health)
    return render_status_html(status, _view().frame("Overview")._replace(read_at=status.at))


@routes.get("/application")
def _application() -> str:
    name = flask.request.args.get("name", "")
    status = _view().ask(ShowStatus())

    application = next((row for row in status.overview if row.name == name), None) if status else None

    history = None
    if application:
        used = tuple(database.source for database in application.uses)
        history = _view().ask(ShowApplication(name=name, parts=application.parts, used=used))

    return _view().render(
        "Overview",
        "application",
        name=name,
        status=status,
        application=application,
        history=history,
        describe_loss=describe_loss,
        describe_last_test=describe_last_test,
        find_kind=find_kind,
    )


@routes.get("/rehearsal")
def _rehearsal() -> str | Response:
    status = _view().ask(ShowStatus())
    if status is None:
        return _view().render_waiting("Overview")

    if status.rehearsal is None:
        return flask.redirect(flask.url_for("._runbook", situation="rehearse"), HTTPStatus.SEE_OTHER)
    return render_rehearsal_report(status.rehearsal, _view().frame("Overview"))


@routes.get("/time-line")
def _time_line() -> str:
    request = _from_arguments(ShowTimeLine)
    time_line = _view().ask(request)
    return _view().render("Time line", "time_line", days=request.days, line=time_line, lanes=LANES)


@routes.get("/browse")
def _browse() -> str:
    request = _from_arguments(ListItems)
    listing = _view().ask(request)
    points = _view().ask(ListPoints())
    return _view().render("Browse", "browse", request=request, listing=listing, points=points, page_size=PAGE_SIZE)


@routes.get("/browse/object")
def _object() -> str:
    request = _from_arguments(ShowItem)
    item = _view().ask(request)
    return _view().render("Browse", "object", request=request, item=item)


@routes.get("/browse/search")
def _search() -> str:
    pattern = flask.request.args.get("pattern", "").strip()
    matches = _view().ask(FindItems(pattern=pattern)) if pattern else None
    return _view().render("Browse", "search", pattern=pattern, found=matches, find_kind=find_kind)


@routes.get("/browse/diff")
def _diff() -> str:
    request = _from_arguments(DiffPoints)
    diff = _view().ask(request)
    points = _view().ask(ListPoints())
    return _view().render("Browse", "diff", request=request, diff=diff, points=points)


@routes.get("/restore")
def _restore() -> str:
    form = _restore_form()
    source, _, _ = form["name"].partition(":")  # the name may be SOURCE:TABLE

    choices = _view().ask(ListChoices(source=source))
    restores = _view().ask(ListRestores())
    status = None if form["name"] else _view().ask(ShowStatus())
    return _view().render("Restore", "restore", form=form, choices=choices, restores=restores, status=status)


@routes.get("/restore/plan")
def _plan() -> str | Response:
    form = _restore_form()
    view = _view()

    try:
        at = parse_user_time(form["at"], datetime.now(UTC), view.zone) if form["at"] else None
    except ValueError as error:
        frame = view.frame("Restore", problem=Finding(message=f"{form['at']}: {error}"))
        return render_page("console/plan.html", frame, form=form, at=None, plan=None)

    # Put the exact time into the address. Otherwise "2 hours ago" would change whenever the page is updated.
    exact_time = format_timestamp(at) if at else ""
    if exact_time != form["at"]:
        exact_form: dict[str, Any] = {**form, "at": exact_time}
        return flask.redirect(flask.url_for("._plan", **exact_form), HTTPStatus.SEE_OTHER)

    filled_fields = {name: value for name, value in form.items() if value}
    plan = view.ask(PlanRestore.model_validate(filled_fields))
    return view.render("Restore", "plan", form=form, at=at, plan=plan)


@routes.get("/restore/run")
def _restore_run() -> str:
    progress = _view().ask(_from_arguments(ShowRestore))
    if progress is None:
        return _view().render_waiting("Restore")

    report = progress.report
    if report is None:
        return _view().render("Restore", "restore_progress", is_live=True, progress=progress)

    ended = report.started + timedelta(seconds=report.rto_seconds)
    is_recent = datetime.now(UTC) < ended + _ADOPTION_TIME
    return report_output.render_html(report, _view().frame("Restore", is_live=is_recent))


@routes.get("/drills")
def _drills() -> str:
    request = _from_arguments(ListDrills)
    drills = _view().ask(request)
    return _view().render("Drills", "drills", scenario=request.scenario, drills=drills)


@routes.get("/drills/run")
def _drill_run() -> str:
    drill = _view().ask(_from_arguments(ShowDrill))
    if drill is None:
        return _view().render_waiting("Drills")

    return render_verdict_page(drill.verdict, drill.entries, _view().frame("Drills"))


@routes.get("/audit")
def _audit() -> str:
    audit = _view().ask(ShowAudit())
    if audit is None:
        return _view().render_waiting("Audit")

    # If a new audit has failed, the report is older than the answer that contains it.
    report = audit.history.report
    frame = _view().frame("Audit", problem=audit.problem)._replace(read_at=report.taken)
    return audit_report.render_html(report, audit.history.fixed, frame)


@routes.get("/jobs")
def _jobs() -> str:
    started = None
    if "click" in flask.request.args:  # _start_jobs has redirected the browser here
        started = _view().follow(_from_arguments(StartJobs))

    jobs = _view().ask(ListJobs())
    return _view().render("Jobs", "jobs", is_live=True, jobs=jobs, started=started)


@routes.post("/jobs")
def _start_jobs() -> Response:
    request = StartJobs.model_validate({"kind": flask.request.form.get("kind"), "click": secrets.token_hex(8)})
    _view().mailbox.leave(request)

    address = flask.url_for("._jobs", kind=request.kind, click=request.click)
    return flask.redirect(address, HTTPStatus.SEE_OTHER)


@routes.get("/jobs/log")
def _job_log() -> str:
    request = _from_arguments(ShowJobLog)
    log = _view().ask(request)

    is_active = log is not None and log.is_active
    return _view().render("Jobs", "job_log", is_live=is_active, job=request.job, log=log)


@routes.get("/runbooks")
def _runbooks() -> str:
    runbooks = _view().ask(ListRunbooks())
    return _view().render("Runbooks", "runbooks", runbooks=runbooks)


@routes.get("/runbooks/page")
def _runbook() -> str:
    page = _view().ask(_from_arguments(ShowRunbook))
    if page is None:
        return _view().render_waiting("Runbooks")

    frame = _view().frame("Runbooks")
    today = frame.now.astimezone(frame.zone).date()
    return render_printable_page(page, today, frame)


@routes.get("/<any('page.css', 'console.js', 'icon.svg'):name>")
def _asset(name: str) -> Response:
    _, _, extension = name.rpartition(".")
    return Response(read_asset(name), mimetype=_ASSET_TYPES[extension])


def _view() -> PageView:
    """Return the view of the current HTTP request. Every call returns the same one."""
    return cast("PageView", flask.g.view)


def _from_arguments(request_class: type[Q]) -> Q:
    """Build a request from the query string, without its unknown and empty arguments.

    Raises:
        ValidationError: an argument is invalid or missing. The application answers with 400.
    """
    arguments = flask.request.args
    fields = {name: arguments[name] for name in request_class.model_fields if arguments.get(name)}
    return request_class.model_validate(fields)


def _restore_form() -> dict[str, Any]:
    """Return the text of each field of ``PlanRestore``, which is empty if the query string has none."""
    return {name: flask.request.args.get(name, "").strip() for name in PlanRestore.model_fields}
