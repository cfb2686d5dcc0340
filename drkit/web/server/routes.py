"""The addresses of the console. Each turns its arguments into requests, and renders their last answers."""

from __future__ import annotations

import secrets
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any, TypeVar, cast

import flask
from werkzeug.wrappers import Response

from drkit.audit import report as audit_report
from drkit.audit.runbook_pages import render_printable_page
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.pages import read_asset, render_page
from drkit.common.user_time import parse_user_time
from drkit.drill.report.verdict_page import render_verdict_page
from drkit.restore import report_output
from drkit.service.status.report import render_status_html
from drkit.web.console_request import ConsoleRequest
from drkit.web.pages.browse import PAGE_SIZE, DiffPoints, FindItems, ListItems, ListPoints, ShowItem
from drkit.web.pages.drills import ListDrills, ShowDrill
from drkit.web.pages.jobs import ListJobs, ShowJobLog, StartJobs
from drkit.web.pages.plan import ListChoices, PlanRestore
from drkit.web.pages.reports import ListRunbooks, ShowAudit, ShowRunbook, ShowStatus
from drkit.web.pages.restores import ListRestores, ShowRestore
from drkit.web.pages.time_line import LANES, ShowTimeLine
from drkit.web.server.page_view import PageView

Q = TypeVar("Q", bound=ConsoleRequest[Any])

routes = flask.Blueprint("console", __name__)
_ADOPTION_TIME = timedelta(minutes=30)
"""A report stays live this long, because an adoption changes its to-do list, and --resume continues it."""
_ASSET_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


@routes.get("/")
def _overview() -> str:
    status = _view().ask(ShowStatus())
    return render_status_html(status, _view().frame("Overview")) if status else _view().render_waiting("Overview")


@routes.get("/time-line")
def _time_line() -> str:
    request = _from_arguments(ShowTimeLine)
    return _view().render("Time line", "time_line", days=request.days, line=_view().ask(request), lanes=LANES)


@routes.get("/browse")
def _browse() -> str:
    request = _from_arguments(ListItems)
    listing = _view().ask(request)
    points = _view().ask(ListPoints())
    return _view().render("Browse", "browse", request=request, listing=listing, points=points, page_size=PAGE_SIZE)


@routes.get("/browse/object")
def _object() -> str:
    request = _from_arguments(ShowItem)
    return _view().render("Browse", "object", request=request, item=_view().ask(request))


@routes.get("/browse/search")
def _search() -> str:
    pattern = flask.request.args.get("pattern", "").strip()
    found = _view().ask(FindItems(pattern=pattern)) if pattern else None
    return _view().render("Browse", "search", pattern=pattern, found=found)


@routes.get("/browse/diff")
def _diff() -> str:
    request = _from_arguments(DiffPoints)
    return _view().render(
        "Browse", "diff", request=request, diff=_view().ask(request), points=_view().ask(ListPoints())
    )


@routes.get("/restore")
def _restore() -> str:
    form = _restore_form()
    choices = _view().ask(ListChoices(source=form["name"].partition(":")[0]))
    restores = _view().ask(ListRestores())
    return _view().render("Restore", "restore", form=form, choices=choices, restores=restores)


@routes.get("/restore/plan")
def _plan() -> str | Response:
    form = _restore_form()
    view = _view()
    try:
        at = parse_user_time(form["at"], datetime.now(UTC), view.zone) if form["at"] else None
    except ValueError as error:
        frame = view.frame("Restore", problem=Finding(message=f"{form['at']}: {error}"))
        return render_page("console/plan.html", frame, form=form, at=None, plan=None)
    exact = format_timestamp(at) if at else ""
    if exact != form["at"]:  # "2 hours ago" must not mean another time whenever the page is updated
        return flask.redirect(flask.url_for("._plan", **{**form, "at": exact}), HTTPStatus.SEE_OTHER)
    request = PlanRestore.model_validate({name: value for name, value in form.items() if value})
    return view.render("Restore", "plan", form=form, at=at, plan=view.ask(request))


@routes.get("/restore/run")
def _restore_run() -> str:
    progress = _view().ask(_from_arguments(ShowRestore))
    if progress is None:
        return _view().render_waiting("Restore")
    if report := progress.report:
        is_recent = datetime.now(UTC) < report.started + timedelta(seconds=report.rto_seconds) + _ADOPTION_TIME
        return report_output.render_html(report, _view().frame("Restore", is_live=is_recent))
    return _view().render("Restore", "restore_progress", is_live=True, progress=progress)


@routes.get("/drills")
def _drills() -> str:
    request = _from_arguments(ListDrills)
    return _view().render("Drills", "drills", scenario=request.scenario, drills=_view().ask(request))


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
    frame = _view().frame("Audit", problem=audit.problem)._replace(read_at=audit.history.report.taken)
    return audit_report.render_html(audit.history.report, audit.history.fixed, frame)


@routes.get("/jobs")
def _jobs() -> str:
    started = _view().follow(_from_arguments(StartJobs)) if "click" in flask.request.args else None
    return _view().render("Jobs", "jobs", is_live=True, jobs=_view().ask(ListJobs()), started=started)


@routes.post("/jobs")
def _start_jobs() -> Response:
    request = StartJobs.model_validate({"kind": flask.request.form.get("kind"), "click": secrets.token_hex(8)})
    _view().mailbox.leave(request)
    return flask.redirect(flask.url_for("._jobs", **dict(request)), HTTPStatus.SEE_OTHER)


@routes.get("/jobs/log")
def _job_log() -> str:
    request = _from_arguments(ShowJobLog)
    log = _view().ask(request)
    return _view().render("Jobs", "job_log", is_live=bool(log and log.is_active), job=request.job, log=log)


@routes.get("/runbooks")
def _runbooks() -> str:
    return _view().render("Runbooks", "runbooks", runbooks=_view().ask(ListRunbooks()))


@routes.get("/runbooks/page")
def _runbook() -> str:
    page = _view().ask(_from_arguments(ShowRunbook))
    if page is None:
        return _view().render_waiting("Runbooks")
    frame = _view().frame("Runbooks")
    return render_printable_page(page, frame.now.astimezone(frame.zone).date(), frame)


@routes.get("/<any('page.css', 'console.js', 'icon.svg'):name>")
def _asset(name: str) -> Response:
    return Response(read_asset(name), mimetype=_ASSET_TYPES[name.rpartition(".")[2]])


def _view() -> PageView:
    return cast("PageView", flask.g.view)


def _from_arguments(request_class: type[Q]) -> Q:
    arguments = flask.request.args
    return request_class.model_validate(
        {name: arguments[name] for name in request_class.model_fields if arguments.get(name)}
    )


def _restore_form() -> dict[str, Any]:
    return {name: flask.request.args.get(name, "").strip() for name in PlanRestore.model_fields}
