"""Discover the cluster's nodes, databases, health URLs and Hetzner project for ``drkit init``.

Discovery is read-only and uses short timeouts. Anything that is missing or unreachable is recorded in the result, which
contains no secrets. The field names of the result are the keys of ``drkit init --json``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

TOKEN_VARIABLE = "HCLOUD_TOKEN"  # noqa: S105 - the variable that the hcloud CLI uses, not a token
PASSPHRASE_FILE, SSH_KEY_FILE = "{vault}.passphrase", "{vault}.ssh-key"
AUTHORIZED_KEYS_FILE = "vaults.authorized_keys"
STORAGE_BOX = "ssh://u000000-sub1@u000000-sub1.your-storagebox.de:23/./drkit"


@dataclass(frozen=True)
class Login:
    """SSH settings for the nodes. Unset values use OpenSSH's defaults."""

    user: str = "root"
    key: Path | None = None
    known_hosts: Path | None = None
    port: int | None = None


@dataclass(frozen=True)
class Machine:
    """A cluster node. ``trouble`` is the SSH error, or empty if login works."""

    name: str
    address: str
    is_server: bool
    trouble: str = ""


@dataclass(frozen=True)
class Postgres:
    """A CloudNativePG cluster (``namespace/name``), with its databases if they could be listed."""

    name: str
    databases: tuple[str, ...] = ()


@dataclass(frozen=True)
class Page:
    """The result of requesting a URL. ``answers`` is true for a healthy status; ``said`` describes the response."""

    url: str
    answers: bool
    said: str


@dataclass(frozen=True)
class Project:
    """The cluster's Hetzner Cloud resources and DNS zones. Missing or ambiguous values are empty."""

    server_type: str = ""
    location: str = ""
    image: str = ""
    load_balancer: str = ""
    balancer_address: str = ""
    network: str = ""
    zones: tuple[str, ...] = ()


@dataclass(frozen=True)
class Missing:
    """An item that could not be discovered, with the reason and a hint."""

    what: str
    why: str
    hint: str = ""


@dataclass(frozen=True)
class Found:
    """The result of discovery. ``vault`` is the parent location of the vaults, if the user gave one."""

    name: str
    kubeconfig: Path | None = None
    login: Login = Login()
    machines: tuple[Machine, ...] = ()
    postgres: tuple[Postgres, ...] = ()
    pages: tuple[Page, ...] = ()
    project: Project | None = None
    vault: str = ""
    missing: tuple[Missing, ...] = ()
