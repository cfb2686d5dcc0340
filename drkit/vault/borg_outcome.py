"""Translation of Borg's exit status and stderr into drkit errors.

The codes are those of ``BORG_EXIT_CODES=modern`` (Borg 1.4, "Return codes"): 0 success, 1 to 99 errors,
100 to 127 warnings. Messages from ssh appear in Borg's log as ``Remote: …``.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass

from drkit.common import errors
from drkit.common.process import tail

WARNINGS = range(100, 128)
UNSPECIFIC = 2
DAMAGE_HINT = "keep a copy of the vault, then: drkit runbook verification-failed"


@dataclass(frozen=True)
class _Rule:
    """The error for a set of exit statuses or of substrings in stderr."""

    error: type[errors.DrkitError]
    message: str
    hint: str
    statuses: frozenset[int] = frozenset()
    patterns: tuple[str, ...] = ()

    def applies(self, status: int, text: str) -> bool:
        return status in self.statuses or any(pattern in text for pattern in self.patterns)


_LOCAL_DISK_FULL = re.compile(r"(No space left on device|Errno 28\]?)[^\n]*'[^'\n]*/drkit/borg/")
"""A failed write to Borg's local cache, which does not mean that the vault is full."""
_NO_SPACE = re.compile(r"^(?!Remote:).*(No space left on device|Errno 28|Disk quota exceeded)", re.MULTILINE)
_CRASH_REPORT = re.compile(
    r"^(Traceback \(|During handling |The above exception |  |"
    r"(Borg server: )?(Platform|Linux|Borg|PID|sys\.argv|SSH_\w+):).*",
    re.MULTILINE,
)
"""The stack and system information that Borg prints around the reason for an error."""
_RULES = (
    # This rule is first because the server reports a full disk as a failed call with an arbitrary status.
    _Rule(
        errors.VaultFull,
        "is full",
        "free space (`drkit prune`) or enlarge the storage; nothing half-written is kept",
        frozenset({14, 20}),
        ("No space left on device", "Errno 28", "Disk quota exceeded", "StorageQuotaExceeded", "InsufficientFreeSpace"),
    ),
    _Rule(
        errors.HostKeyError,
        "has a host key that does not match known_hosts",
        "compare the fingerprints: drkit check",
        patterns=("Host key verification failed", "REMOTE HOST IDENTIFICATION HAS CHANGED", "host key is known for"),
    ),
    _Rule(
        errors.WrongKey,
        "rejected the passphrase or key",
        "check the vault's passphrase in drkit.yaml; if a rotation was interrupted, run it again",
        frozenset({40, 41, 42, 43, 44, 45, 47, 50, 51, 52, 53}),
    ),
    _Rule(
        errors.VaultLocked,
        "is locked by another process",
        "wait for it, or raise lock_wait; if you are sure that the process is dead: drkit runbook vault-does-not-open",
        frozenset({70, 71, 72, 73}),
    ),
    _Rule(
        errors.VaultUnreachable,
        "refused the login",
        "check the vault's ssh.key and the server's authorized_keys",
        patterns=("Permission denied (", "Too many authentication failures"),
    ),
    _Rule(
        errors.VaultUnreachable,
        "cannot be reached",
        "check address, port and network, then: drkit check",
        patterns=(
            "Connection refused",
            "Could not resolve hostname",
            "No route to host",
            "Network is unreachable",
            "timed out",
            "Connection reset by",
            "kex_exchange_identification",
        ),
    ),
    _Rule(
        errors.ConnectionCut,
        "lost the connection",
        "check the network, then run it again",
        frozenset({80, 81, 87}),
        ("Connection closed by remote host",),
    ),
    _Rule(
        errors.NoSuchPoint,
        "is missing an expected archive",
        "list the points: drkit points; check the vault: drkit verify",
        frozenset({31}),
    ),
    _Rule(
        errors.NoRepository,
        "holds no Borg repository",
        "check the path; the first `drkit backup` creates the repository",
        frozenset({13, 15, 18}),
        ("is not a valid repository",),  # over SSH, Borg 1.4.0 exits with 2 (borgbackup/borg#8631)
    ),
    _Rule(
        errors.RepositoryExists,
        "holds a Borg repository already",
        "it can be used: drkit backup",
        frozenset({10}),
    ),
    _Rule(
        errors.VaultRolledBack,
        "was rolled back to an older state; if you restored it from a snapshot: drkit vault accept-rollback",
        "otherwise an attacker may be hiding newer backups: drkit runbook vault-rolled-back",
        frozenset({64}),
    ),
    _Rule(
        errors.VerificationFailed,
        "is not encrypted as expected: the repository was replaced, or was created without encryption",
        "nothing was sent to it; check the vault's url, and who has access to the storage",
        frozenset({60, 61}),
    ),
    _Rule(
        errors.VerificationFailed,
        "is damaged",
        DAMAGE_HINT,
        frozenset({12, 17, 26, 27, 48, *range(90, 100)}),
        ("MAC Authentication failed", "IntegrityError"),
    ),
)
"""The first matching rule wins."""


def read_log(stderr: str) -> str:
    """Return the messages in ``--log-json`` output. Other lines (argument errors, ssh) are kept."""
    lines: list[str] = []
    for line in stderr.splitlines():
        try:
            record = json.loads(line)
        except ValueError:
            lines.append(line)
            continue
        if isinstance(record, dict) and str(record.get("type", "")).startswith("log_message"):
            lines += [str(record.get("msgid") or ""), *str(record.get("message", "")).splitlines()]
    return "\n".join(line for line in lines if line)


def succeeded(status: int) -> bool:
    """Return whether an exit status means success, with or without warnings."""
    return status == 0 or status in WARNINGS


def interpret(vault: str, url: str, status: int, stderr: str, *, own_disk_full: bool = False) -> errors.DrkitError:
    """Return the error for a failed Borg call.

    ``local_disk_full`` is whether the local state directory has almost no free space.
    """
    log = read_log(stderr)
    last_lines = tail(_CRASH_REPORT.sub("", log))
    # A failed write() names no file. Borg calls an error local if it did not come from the server.
    is_local = own_disk_full or (url.startswith("ssh://") and "Local Exception" in log)
    if _LOCAL_DISK_FULL.search(log) or (is_local and _NO_SPACE.search(log)):
        return errors.PreflightFailed(
            f"this machine's disk is full, so Borg cannot write its cache\n{last_lines}", "free some space: df -h"
        )
    for rule in _RULES:
        if rule.applies(status, log):
            return rule.error(f"vault {vault} ({url}) {rule.message}\n{last_lines}".rstrip(), rule.hint)
    return errors.DrkitError(f"vault {vault} ({url}): borg exited with status {status}\n{last_lines}")
