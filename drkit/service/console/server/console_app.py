"""The WSGI application: the checks that every request passes, the login, and the headers of every response."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import flask
from pydantic import ValidationError
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response

from drkit.common.pages import compile_templates, render_page
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.server import login
from drkit.service.console.server.page_view import PageView
from drkit.service.console.server.routes import routes
from drkit.service.console.server.settings import ServerSettings
from drkit.service.schedule.console_supervisor import ConsoleDirectory

_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS: Final = {
    "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, a browser sends a form with "Origin: null"
    "X-Content-Type-Options": "nosniff",
}
_LOGIN_HINT = "Run drkit web again: it prints a new link. Each link works once."
_DEFAULT_HTTP_PORT = "80"


def create_app(settings: ServerSettings) -> flask.Flask:
    """Return the application. The login is checked before routing, so no route can be without it."""
    directory = ConsoleDirectory(settings.directory)
    app = flask.Flask(__name__, static_folder=None)
    sessions = login.Sessions(directory, settings.started)
    mailbox = Mailbox(directory)

    @app.before_request
    def admit() -> Response | None:
        """Return None to let the request reach its route, or else the response that takes its place."""
        request = flask.request
        origin = login.expected_origin(peer=request.remote_addr or "", host=request.headers.get("Host", ""))
        if origin is None or not login.is_same_origin(request.method, dict(request.headers), origin):
            return _plain_page(HTTPStatus.FORBIDDEN, "This address or origin is not allowed.")

        if request.path == "/login" and request.method == "GET":
            return _log_in(sessions)
        if not _has_session(sessions):
            return _plain_page(HTTPStatus.UNAUTHORIZED, f"You are not logged in. {_LOGIN_HINT}")

        flask.g.view = PageView(mailbox, settings.cluster, zone=request.cookies.get("drkit-zone", ""))
        return None

    @app.after_request
    def add_headers(response: Response) -> Response:
        response.headers.update(_HEADERS)
        return response

    app.register_blueprint(routes)
    app.register_error_handler(HTTPException, lambda error: _plain_page(HTTPStatus(error.code), error.description))
    app.register_error_handler(
        ValidationError, lambda _: _plain_page(HTTPStatus.BAD_REQUEST, "The address is not valid.")
    )

    compile_templates()
    return app


def _log_in(sessions: login.Sessions) -> Response:
    """Exchange a link's token for a session cookie. A browser that is logged in may also open a used link."""
    session = sessions.log_in(flask.request.args.get("token", ""))
    if session is None and not _has_session(sessions):
        return _plain_page(HTTPStatus.UNAUTHORIZED, f"This link was used already, or has expired. {_LOGIN_HINT}")

    # After a link on another site, a redirect would count as that site's too, and would not get the cookie.
    response = _plain_page(HTTPStatus.OK, "You are logged in.")
    response.headers["Refresh"] = "0; url=/"
    if session:
        response.set_cookie(_cookie_name(), session, max_age=login.SESSION_SECONDS, httponly=True, samesite="Strict")

    return response


def _has_session(sessions: login.Sessions) -> bool:
    return sessions.is_valid(flask.request.cookies.get(_cookie_name(), ""))


def _cookie_name() -> str:
    """Return a name with the port. A browser shares cookies among ports, and so among the consoles of two clusters."""
    _, _, port = flask.request.host.rpartition(":")
    if not port.isdecimal():
        port = _DEFAULT_HTTP_PORT

    return f"drkit-session-{port}"


def _plain_page(status: HTTPStatus, message: str) -> Response:
    page = render_page("console/plain.html", status=status, message=message)
    return Response(page, status, mimetype="text/html")
