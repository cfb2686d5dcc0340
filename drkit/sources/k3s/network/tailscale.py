"""The Tailscale login of k3s (``vpn-auth``; pkg/vpn/vpn.go), and whether its key can still work.

See tailscale.com/kb/1085/auth-keys, tailscale.com/kb/1215/oauth-clients and tailscale.com/api.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from http import HTTPStatus
from ipaddress import ip_network
from typing import Any

import urllib3

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.redaction import register_secret
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.restore.config_editor import K3sConfigEditor

API_URL = "https://api.tailscale.com/api/v2"
INTERFACE = "tailscale0"
ADDRESSES = ip_network("100.64.0.0/10")
SETTINGS = ("vpn-auth", "vpn-auth-file")
MAX_KEY_AGE = timedelta(days=90)
"""The longest lifetime of an auth key. The secret of an OAuth client does not expire."""
_AUTH_KEY = re.compile(r"tskey-auth-([A-Za-z0-9]+)-.+")
_OAUTH_PREFIX = "tskey-client-"
_JOIN_KEY = re.compile(r"(?<=joinKey=)[^,\s]*")
_TAGS = re.compile(r"-advertise-tags[= ](\S+)")
_REQUEST_SECONDS = 15.0


class KeyNotChecked(DrkitError):
    """There is no answer about a key. That must not stop a restore."""


@dataclass(frozen=True, kw_only=True)
class TailscaleLogin:
    """The arguments of ``tailscale up``."""

    key: str = field(repr=False)
    control_server: str = ""
    extra_arguments: tuple[str, ...] = ()

    @property
    def tags(self) -> str:
        """The value of ``--advertise-tags``."""
        match = _TAGS.search(" ".join(self.extra_arguments))
        return match[1] if match else ""

    @property
    def expires(self) -> bool:
        """Whether the key lasts at most ``MAX_KEY_AGE``. Another control server, such as Headscale, has no limit."""
        return not self.control_server and bool(_AUTH_KEY.fullmatch(self.key))


def find_login(files: Mapping[str, NodeFile]) -> TailscaleLogin | None:
    """Return the login in the configuration of a server or an agent, if it has one. The file takes precedence."""
    for unit in (k3s.SERVER_UNIT, k3s.AGENT_UNIT):
        with suppress(SourceFailed):
            editor = K3sConfigEditor(files, unit)
            file = files.get(editor.text("vpn-auth-file"))
            text = file.content.decode(errors="replace").strip() if file else editor.text("vpn-auth")
            settings, _, extra = text.partition(",extraArgs=")
            options = {name: value for name, _, value in (option.partition("=") for option in settings.split(","))}
            if options.get("name") == "tailscale" and options.get("joinKey"):
                return TailscaleLogin(
                    key=register_secret(options["joinKey"]),
                    control_server=options.get("controlServerURL", ""),
                    extra_arguments=tuple(extra.split()),
                )
    return None


def agent_files(login: TailscaleLogin) -> dict[str, NodeFile]:
    """Return a configuration with another node's key. Its name, routes and other arguments stay with that node."""
    options = {"name": "tailscale", "joinKey": login.key, "controlServerURL": login.control_server}
    options["extraArgs"] = login.tags and f"--advertise-tags={login.tags}"
    vpn_auth = ",".join(f"{name}={value}" for name, value in options.items() if value)
    return {k3s.CONFIG: NodeFile(f"vpn-auth: {json.dumps(vpn_auth)}\n".encode())}


def with_key(vpn_auth: str, key: str) -> str:
    """Return the value of ``vpn-auth`` with another key. k3s cannot parse the options after an OAuth secret."""
    return _JOIN_KEY.sub(lambda _: key.partition("?")[0], vpn_auth)


def find_key_problem(login: TailscaleLogin, api_token: str, *, machines: int, now: datetime) -> str:
    """Ask Tailscale, and return why this many machines cannot log in with a key; empty if they can.

    Args:
        api_token: an access token, or the secret of an OAuth client that may read keys. Only auth keys need it.

    Raises:
        KeyNotChecked: Tailscale cannot be asked, or does not answer.
    """
    if login.key.startswith(_OAUTH_PREFIX) and not login.tags:
        return "an OAuth client needs --advertise-tags, which is not among the extraArgs of the backed-up vpn-auth"
    if login.control_server or "baseURL=" in login.key:
        raise KeyNotChecked("it belongs to another control server")
    if login.key.startswith(_OAUTH_PREFIX):
        return "" if _fetch_access_token(login.key) else "its OAuth client was revoked"
    auth_key = _AUTH_KEY.fullmatch(login.key)
    if auth_key is None or not api_token:
        raise KeyNotChecked("tailscale.api_token is not set" if auth_key else "its format is unknown")
    token = _fetch_access_token(api_token) if api_token.startswith(_OAUTH_PREFIX) else api_token
    status, key = _request("GET", f"tailnet/-/keys/{auth_key[1]}", headers={"Authorization": f"Bearer {token}"})
    if status == HTTPStatus.NOT_FOUND:
        return "the tailnet does not have it"
    if status != HTTPStatus.OK:
        raise KeyNotChecked(f"Tailscale answered tailscale.api_token with status {status}")
    expires = fields.text(key, "expires")
    if expires and datetime.fromisoformat(expires) <= now:
        return f"it expired at {expires}"
    if key.get("invalid"):
        return "it was revoked or is used up"
    is_reusable = fields.at(key, "capabilities", "devices", "create", "reusable")
    return "" if is_reusable or machines == 1 else f"it is for one machine, and {machines} need it"


def _fetch_access_token(secret: str) -> str:
    """Return an empty string if the secret is refused. Like Tailscale's own client, this sends no real client id."""
    form = {"grant_type": "client_credentials", "client_id": "unused", "client_secret": secret.partition("?")[0]}
    status, document = _request("POST", "oauth/token", fields=form, encode_multipart=False)
    if status not in {HTTPStatus.OK, HTTPStatus.UNAUTHORIZED}:
        raise KeyNotChecked(f"Tailscale answered with status {status}")
    return register_secret(fields.text(document, "access_token"))


def _request(method: str, path: str, **options: Any) -> tuple[int, dict[str, Any]]:
    try:
        with urllib3.PoolManager(timeout=_REQUEST_SECONDS, retries=False) as pool:
            response = pool.request(method, f"{API_URL}/{path}", **options)
        return response.status, fields.mapping(response.json()) if response.status == HTTPStatus.OK else {}
    except (urllib3.exceptions.HTTPError, ValueError) as error:
        raise KeyNotChecked(f"Tailscale does not answer: {certificate_hint(error) or error}") from error
