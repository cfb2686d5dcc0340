"""What a test needs to know about an application, wherever that application runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import requests

USER = "ann"
PASSWORD = "only-for-tests"
"""Of the application's user, and of its role in PostgreSQL."""
_REQUEST_SECONDS = 120


@dataclass(frozen=True, kw_only=True)
class Place:
    """The surroundings of an application, as its process sees them."""

    installation: Path
    """The result of ``Application.install``, or a copy of it."""
    settings: Path
    """The directory that has ``Launch.files``. It may be read-only."""
    volume: Path
    database_url: str
    address: str
    port: int


@dataclass(frozen=True, kw_only=True)
class Launch:
    """How to start an application. ``files`` maps the name of each configuration file to its text."""

    argv: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Endpoint:
    """The HTTP address of a running application, such as ``http://127.0.0.1:8080``."""

    url: str

    def request(self, method: str, path: str, **options: Any) -> requests.Response:
        """Send a request with the options of ``requests``. Raise ``requests.RequestException`` unless it succeeds."""
        with requests.Session() as session:
            session.trust_env = False  # a proxy could not reach the application
            response = session.request(method, self.url + path, timeout=_REQUEST_SECONDS, **options)

        if not response.ok:
            raise requests.HTTPError(f"{method} {path}: {response.status_code} {response.text}", response=response)
        return response

    def answers(self, path: str) -> bool:
        try:
            self.request("GET", path)
        except requests.RequestException:
            return False
        return True


class Application(Protocol):
    """An application that stores texts. It keeps no state in the test's process, so all answers come from its data."""

    name: str
    """Also the name of its namespace, its database and that database's owner."""
    ready_path: str
    has_volume: bool
    has_database: bool
    database_options: str = ""
    """What the application's manual adds to CREATE DATABASE."""

    def install(self) -> Path:
        """Install the pinned version into the cache, once. Return a file or directory that also works as a copy."""

    def launch(self, place: Place) -> Launch:
        """Return the command, which is the same for the first start and for every later one."""

    def set_up(self, endpoint: Endpoint) -> None:
        """Create what ``write`` needs in a new instance, such as an account."""

    def write(self, endpoint: Endpoint, text: str) -> None:
        """Store a new line of text, in the database and in the volume if the application has both."""

    def read(self, endpoint: Endpoint) -> list[str]:
        """Return all stored texts in any order. Fail if the application's stores contradict each other."""


def database_statements(application: Application) -> list[str]:
    """Return the SQL with which a superuser creates the application's database and its ordinary owner."""
    name = application.name
    return [
        f"create role {name} login password '{PASSWORD}'",
        f"create database {name} owner {name} {application.database_options}",
    ]
