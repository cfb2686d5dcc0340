"""Synapse, a chat server with PostgreSQL and a volume. Its API: https://spec.matrix.org/v1.11/client-server-api/.

It refuses to start on a database whose collation is not C, or whose sequences are behind their tables.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import requests

from drkit_lab.packages import ensure_python_environment
from tests.support.applications.application import PASSWORD, USER, Application, Endpoint, Launch, Place

_NO_LIMIT = {"per_second": 10_000, "burst_count": 10_000}
_SETTINGS = {
    "server_name": "localhost",
    "report_stats": False,
    "trusted_key_servers": [],
    "federation_domain_whitelist": [],
    "macaroon_secret_key": PASSWORD,
    "signing_key": "ed25519 a " + "A" * 43,
    "enable_registration": True,
    "enable_registration_without_verification": True,
    "bcrypt_rounds": 4,
    "rc_message": _NO_LIMIT,
    "rc_login": {"address": _NO_LIMIT, "account": _NO_LIMIT},
}


class Synapse(Application):
    """A text is a message in a room, and also the content of that message's attachment."""

    name = "synapse"
    ready_path = "/health"
    has_volume = True
    has_database = True
    database_options = "template template0 encoding 'UTF8' locale 'C'"

    def install(self) -> Path:
        return ensure_python_environment(self.name, "3.13", Path(__file__).with_name("synapse.lock"))

    def launch(self, place: Place) -> Launch:
        listener = {
            "type": "http",
            "bind_addresses": [place.address],
            "port": place.port,
            "resources": [{"names": ["client", "media"]}],
        }
        settings = _SETTINGS | {
            "listeners": [listener],
            "database": {"name": "psycopg2", "args": {"dsn": place.database_url}},
            "media_store_path": str(place.volume),
        }

        python = f"{place.installation}/bin/python"
        return Launch(
            argv=[python, "-m", "synapse.app.homeserver", "--config-path", f"{place.settings}/homeserver.yaml"],
            files={"homeserver.yaml": json.dumps(settings)},
        )

    def set_up(self, endpoint: Endpoint) -> None:
        account = {"username": USER, "password": PASSWORD, "auth": {"type": "m.login.dummy"}}
        endpoint.request("POST", "/_matrix/client/v3/register", json=account)
        _Session(endpoint).request("POST", "client/v3/createRoom", json={"name": "notes"})

    def write(self, endpoint: Endpoint, text: str) -> None:
        session = _Session(endpoint)
        upload = session.request("POST", "media/v3/upload", data=text.encode()).json()

        message = {"msgtype": "m.file", "body": text, "url": upload["content_uri"]}
        session.request("PUT", f"{session.room_path()}/send/m.room.message/{uuid.uuid4()}", json=message)

    def read(self, endpoint: Endpoint) -> list[str]:
        session = _Session(endpoint)
        messages = [event["content"] for event in session.events() if event["type"] == "m.room.message"]

        for message in messages:
            attachment = session.request("GET", f"client/v1/media/download/{message['url'].removeprefix('mxc://')}")
            assert attachment.content.decode() == message["body"], f"the attachment of {message} differs"

        return [message["body"] for message in messages]


class _Session:
    def __init__(self, endpoint: Endpoint) -> None:
        login = {
            "type": "m.login.password",
            "identifier": {"type": "m.id.user", "user": USER},
            "password": PASSWORD,
            "device_id": "judge",
        }
        token = endpoint.request("POST", "/_matrix/client/v3/login", json=login).json()["access_token"]

        self._endpoint = endpoint
        self._headers = {"Authorization": f"Bearer {token}"}

    def request(self, method: str, path: str, **options: Any) -> requests.Response:
        return self._endpoint.request(method, f"/_matrix/{path}", headers=self._headers, **options)

    def room_path(self) -> str:
        (room,) = self.request("GET", "client/v3/joined_rooms").json()["joined_rooms"]
        return f"client/v3/rooms/{room}"

    def events(self) -> Iterator[dict[str, Any]]:
        path = f"{self.room_path()}/messages"
        query = {"dir": "b"}
        while True:
            page = self.request("GET", path, params=query).json()
            yield from page["chunk"]
            if "end" not in page:
                return
            query["from"] = page["end"]
