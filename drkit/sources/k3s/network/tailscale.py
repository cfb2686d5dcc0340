"""The Tailscale login of k3s (``vpn-auth``; pkg/vpn/vpn.go), and whether its key can still work.

A backup records whether a node has a login. A restore logs the new machines in with it, and first asks Tailscale about
the key, so that it can refuse before it creates any machine.

The setting looks like ``name=tailscale,joinKey=KEY,extraArgs=--advertise-tags=tag:k3s``. The key is either an auth key
(``tskey-auth-…``), which expires, or the secret of an OAuth client (``tskey-client-…``), which does not.

See tailscale.com/kb/1085/auth-keys, tailscale.com/kb/1215/oauth-clients and tailscale.com/api.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from http import HTTPStatus
from ipaddress import ip_network

import urllib3

from drkit.cluster import k3s
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.redaction import register_secret
from drkit.sources.k3s.config_editor import K3sConfigEditor
from drkit.sources.k3s.file_archive import NodeFile

API_URL = "https://api.tailscale.com/api/v2"
INTERFACE = "tailscale0"
ADDRESSES = ip_network("100.64.0.0/10")
SETTINGS = ("vpn-auth", "vpn-auth-file")
MAX_KEY_AGE = timedelta(days=90)
"""The longest lifetime of an auth key. The secret of an OAuth client does not expire."""

_AUTH_KEY = re.compile(r"tskey-auth-[A-Za-z0-9]+-.+")
_OAUTH_PREFIX = "tskey-client-"
_JOIN_KEY = re.compile(r"(?<=joinKey=)[^,\s]*")
_TAGS = re.compile(r"-advertise-tags[= ](?P<tags>\S+)")
_REQUEST_SECONDS = 15.0


class KeyNotChecked(DrkitError):
    """drkit cannot find out whether a key works. It may well work, so this must not stop a restore."""


@dataclass(frozen=True, kw_only=True)
class TailscaleLogin:
    """The arguments of ``tailscale up``."""

    key: str = field(repr=False)
    control_server: str = ""
    """Empty for Tailscale's own service."""
    extra_arguments: tuple[str, ...] = ()

    @property
    def tags(self) -> str:
        """The value of ``--advertise-tags``."""
        match = _TAGS.search(" ".join(self.extra_arguments))
        return match["tags"] if match else ""

    @property
    def expires(self) -> bool:
        """Whether the key lasts at most ``MAX_KEY_AGE``. Another control server, such as Headscale, has no limit."""
        return not self.control_server and bool(_AUTH_KEY.fullmatch(self.key))


def find_login(files: Mapping[str, NodeFile]) -> TailscaleLogin | None:
    """Return the login of a k3s server or agent. None if it has none, or if its configuration is invalid."""
    for unit in (k3s.SERVER_UNIT, k3s.AGENT_UNIT):
        with suppress(SourceFailed):  # the configuration cannot be parsed
            if login := _parse_login(_read_vpn_auth(files, unit)):
                return login

    return None


def _read_vpn_auth(files: Mapping[str, NodeFile], unit: str) -> str:
    editor = K3sConfigEditor(files, unit)
    if file := files.get(editor.text("vpn-auth-file")):
        return file.content.decode(errors="replace").strip()

    return editor.text("vpn-auth")


def _parse_login(vpn_auth: str) -> TailscaleLogin | None:
    settings, _, extra_arguments = vpn_auth.partition(",extraArgs=")

    options = {}
    for option in settings.split(","):
        name, _, value = option.partition("=")
        options[name] = value

    if options.get("name") != "tailscale" or not options.get("joinKey"):
        return None

    return TailscaleLogin(
        key=register_secret(options["joinKey"]),
        control_server=options.get("controlServerURL", ""),
        extra_arguments=tuple(extra_arguments.split()),
    )


def agent_files(login: TailscaleLogin) -> dict[str, NodeFile]:
    """Return the ``config.yaml`` for a new agent that has no backed-up files, and borrows another node's login.

    It takes the key, the control server and the tags. The name, routes and other arguments stay with the other node.
    """
    options = {"name": "tailscale", "joinKey": login.key, "controlServerURL": login.control_server}
    if login.tags:
        options["extraArgs"] = f"--advertise-tags={login.tags}"

    vpn_auth = ",".join(f"{name}={value}" for name, value in options.items() if value)
    return {k3s.CONFIG: NodeFile(f"vpn-auth: {json.dumps(vpn_auth)}\n".encode())}


def with_key(vpn_auth: str, key: str) -> str:
    """Return the value of ``vpn-auth`` with another key.

    Options after an OAuth secret, such as ``?ephemeral=false``, are dropped, because k3s cannot parse them.
    """
    return _JOIN_KEY.sub(lambda _: _without_options(key), vpn_auth)


def _without_options(key: str) -> str:
    """Remove a suffix such as ``?ephemeral=false``."""
    secret, _, _ = key.partition("?")
    return secret


def find_key_problem(login: TailscaleLogin) -> str:
    """Ask Tailscale, and return why machines cannot log in with the secret of an OAuth client; empty if they can.

    Raises:
        KeyNotChecked: the key is of another type, or Tailscale does not answer.
    """
    if login.key.startswith(_OAUTH_PREFIX) and not login.tags:
        return "an OAuth client needs --advertise-tags, which is not among the extraArgs of the backed-up vpn-auth"
    if login.control_server or "baseURL=" in login.key:
        raise KeyNotChecked("it belongs to another control server")
    if not login.key.startswith(_OAUTH_PREFIX):
        raise KeyNotChecked("it is not the secret of an OAuth client")

    status = _request_access_token(login.key)
    if status == HTTPStatus.UNAUTHORIZED:
        return "its OAuth client was revoked"
    if status != HTTPStatus.OK:
        raise KeyNotChecked(f"Tailscale answered with status {status}")

    return ""


def _request_access_token(secret: str) -> int:
    """Log in with the secret of an OAuth client, and return the HTTP status."""
    # Like Tailscale's own client, this sends no real client id.
    form = {"grant_type": "client_credentials", "client_id": "unused", "client_secret": _without_options(secret)}
    try:
        with urllib3.PoolManager(timeout=_REQUEST_SECONDS, retries=False) as pool:
            return pool.request("POST", f"{API_URL}/oauth/token", fields=form, encode_multipart=False).status
    except urllib3.exceptions.HTTPError as error:
        raise KeyNotChecked(f"Tailscale does not answer: {certificate_hint(error) or error}") from error
