"""The WSGI application: the checks that every request passes, the login, and the headers of every response."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import flask
from pydantic import ValidationError
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response

from drkit.common.pages import compile_templates, render_page
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.web.mailbox import Mailbox
from drkit.web.server import login
from drkit.web.server.page_view import PageView
from drkit.web.server.routes import routes
from drkit.web.server.settings import ServerSettings

_POLICY: Final = (
    "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS: Final = {
    "Content-Security-Policy": _POLICY,
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, a browser sends a form with "Origin: null"
    "X-Content-Type-Options": "nosniff",
}
_LOGIN_HINT = "Run drkit web again: it prints a new link. Each link works once."


def create_app(settings: ServerSettings) -> flask.Flask:
    """Return the application. The login is checked before routing, so no route can be without it."""
    directory = ConsoleDirectory(settings.directory)
    proxy = settings.web.proxy
    app = flask.Flask(__name__, static_folder=None)
    sessions = login.Sessions(directory, settings.started)
    mailbox = Mailbox(directory)

    @app.before_request
    def admit() -> Response | None:
        request = flask.request
        origin = login.expected_origin(request.remote_addr or "", request.headers.get("Host", ""), proxy)
        if origin is None or not login.is_same_origin(request.method, dict(request.headers), origin):
            return _refuse(HTTPStatus.FORBIDDEN, "This address or origin is not allowed.")
        if proxy and origin == proxy.url:
            is_known = bool(request.headers.get(proxy.header, "").strip())
        elif request.path == "/login" and request.method == "GET":
            return _log_in(sessions)
        else:
            is_known = sessions.is_valid(request.cookies.get(_cookie_name(), ""))
        if not is_known:
            return _refuse(HTTPStatus.UNAUTHORIZED, f"You are not logged in. {_LOGIN_HINT}")
        flask.g.view = PageView(mailbox, settings.cluster, request.cookies.get("drkit-zone", ""))
        return None

    @app.after_request
    def add_headers(response: Response) -> Response:
        response.headers.update(_HEADERS)
        return response

    app.register_blueprint(routes)
    app.register_error_handler(HTTPException, lambda error: _refuse(HTTPStatus(error.code), error.description))
    app.register_error_handler(ValidationError, lambda _: _refuse(HTTPStatus.BAD_REQUEST, "The address is not valid."))
    compile_templates()
    return app


def _log_in(sessions: login.Sessions) -> Response:
    session = sessions.log_in(flask.request.args.get("token", ""))
    if session is None and not sessions.is_valid(flask.request.cookies.get(_cookie_name(), "")):
        return _refuse(HTTPStatus.UNAUTHORIZED, f"This link was used already, or has expired. {_LOGIN_HINT}")
    response = flask.redirect("/", HTTPStatus.SEE_OTHER)
    if session:
        response.set_cookie(_cookie_name(), session, login.SESSION_SECONDS, httponly=True, samesite="Strict")
    return response


def _cookie_name() -> str:
    """Return a name for this port: a browser shares its cookies among the consoles of two clusters."""
    port = flask.request.host.rpartition(":")[2]
    return f"drkit-session-{port if port.isdecimal() else 80}"


def _refuse(status: HTTPStatus, message: str) -> Response:
    return Response(render_page("console/refusal.html", status=status, message=message), status, mimetype="text/html")
