"""Gitea, which keeps SQLite and Git repositories in its volume. Its API: https://docs.gitea.com/api/1.25/."""

from __future__ import annotations

import base64
import itertools
import uuid
from pathlib import Path
from typing import Any

from drkit_lab.packages import ensure_conda_programs
from tests.support.applications.application import PASSWORD, USER, Application, Endpoint, Launch, Place

_VERSION = "1.25.5"
_REPOSITORY = f"repos/{USER}/notes"
_SETTINGS = """\
WORK_PATH = {place.volume}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true

[server]
HTTP_ADDR = {place.address}
HTTP_PORT = {place.port}
DISABLE_SSH = true

[database]
DB_TYPE = sqlite3
PATH = {place.volume}/gitea.db
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 60000

[security]
INSTALL_LOCK = true
INTERNAL_TOKEN = {secret}

[oauth2]
JWT_SECRET = {secret}

[cron.update_checker]
ENABLED = false
"""
_SECRET = "A" * 43
"""32 bytes in base64. Without its secrets, Gitea would write new ones into its configuration."""


class Gitea(Application):
    """A text is the title of an issue, and also the content of a wiki page, which is a commit in a repository."""

    name = "gitea"
    ready_path = "/api/healthz"
    has_volume = True
    has_database = False

    def install(self) -> Path:
        return ensure_conda_programs(f"gitea-{_VERSION}", [f"gitea =={_VERSION}"], ["gitea"])["gitea"]

    def launch(self, place: Place) -> Launch:
        return Launch(
            argv=[str(place.installation), "web", "--config", f"{place.settings}/app.ini"],
            files={"app.ini": _SETTINGS.format(place=place, secret=_SECRET)},
        )

    def set_up(self, endpoint: Endpoint) -> None:
        form = {"user_name": USER, "email": f"{USER}@example.org", "password": PASSWORD, "retype": PASSWORD}
        endpoint.request("POST", "/user/sign_up", data=form)
        _call(endpoint, "POST", "user/repos", json={"name": "notes"})

    def write(self, endpoint: Endpoint, text: str) -> None:
        page = {"title": uuid.uuid4().hex, "content_base64": base64.b64encode(text.encode()).decode()}
        _call(endpoint, "POST", f"{_REPOSITORY}/wiki/new", json=page)
        _call(endpoint, "POST", f"{_REPOSITORY}/issues", json={"title": text, "body": page["title"]})

    def read(self, endpoint: Endpoint) -> list[str]:
        issues = []
        for number in itertools.count(1):
            batch = _call(endpoint, "GET", f"{_REPOSITORY}/issues", params={"page": number})
            if not batch:
                break
            issues += batch

        for issue in issues:
            page = _call(endpoint, "GET", f"{_REPOSITORY}/wiki/page/{issue['body']}")
            content = base64.b64decode(page["content_base64"]).decode()
            assert content == issue["title"], f"the wiki page of issue {issue['number']} differs"

        return [issue["title"] for issue in issues]


def _call(endpoint: Endpoint, method: str, path: str, **options: Any) -> Any:
    return endpoint.request(method, f"/api/v1/{path}", auth=(USER, PASSWORD), **options).json()
