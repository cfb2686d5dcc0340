"""Miniflux, a feed reader that keeps everything in PostgreSQL. Its API: https://miniflux.app/docs/api.html."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from drkit.common.progress import PlainReporter
from drkit_lab.docker_engine import connect
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s.standin_build import GoModule, compile_module
from tests.support.applications.application import PASSWORD, USER, Application, Endpoint, Launch, Place

_MODULE = GoModule(
    "miniflux",
    requires=(("miniflux.app/v2", "2.3.6"),),
    packages=("miniflux.app/v2",),
    go="1.26.0",
    parent_directory=Path(__file__).with_name("modules"),
)
_SUBSCRIPTIONS = '<opml version="2.0"><body><outline text="news" xmlUrl="http://news.invalid/feed"/></body></opml>'
"""Miniflux does not fetch a feed that it imports."""
_CONTENT = "searchable"


class Miniflux(Application):
    """A text is the title of an entry, and is read through the full-text search."""

    name = "miniflux"
    ready_path = "/healthcheck"
    has_volume = False
    has_database = True

    def install(self) -> Path:
        reporter = PlainReporter()
        programs = compile_module(_MODULE, reporter.note, lambda: ensure_base(connect(), reporter))
        return programs["miniflux.app"]

    def launch(self, place: Place) -> Launch:
        environment = {
            "DATABASE_URL": f"{place.database_url}?sslmode=disable",
            "LISTEN_ADDR": f"{place.address}:{place.port}",
            "RUN_MIGRATIONS": "1",
            "CREATE_ADMIN": "1",
            "ADMIN_USERNAME": USER,
            "ADMIN_PASSWORD": PASSWORD,
            "DISABLE_SCHEDULER_SERVICE": "1",
        }
        return Launch(argv=[str(place.installation)], environment=environment)

    def set_up(self, endpoint: Endpoint) -> None:
        _call(endpoint, "POST", "import", data=_SUBSCRIPTIONS)

    def write(self, endpoint: Endpoint, text: str) -> None:
        (feed,) = _call(endpoint, "GET", "feeds")
        entry = {"url": f"http://news.invalid/{uuid.uuid4()}", "title": text, "content": _CONTENT}
        _call(endpoint, "POST", f"feeds/{feed['id']}/entries/import", json=entry)

    def read(self, endpoint: Endpoint) -> list[str]:
        titles: list[str] = []
        while True:
            page = _call(endpoint, "GET", "entries", params={"search": _CONTENT, "order": "id", "offset": len(titles)})
            if not page["entries"]:
                return titles
            titles += [entry["title"] for entry in page["entries"]]


def _call(endpoint: Endpoint, method: str, path: str, **options: Any) -> Any:
    return endpoint.request(method, f"/v1/{path}", auth=(USER, PASSWORD), **options).json()
