"""What k3s was told, by its files on a node: as the words that its own annotation would have. Pure.

Only what the audit reads is taken: tokens and addresses with passwords stay where they are.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.cluster import k3s
from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_READ: Final = frozenset(
    {
        "kube-controller-manager-arg",
        "kube-apiserver-arg",
        "kubelet-arg",
        "etcd-arg",
        "vpn-auth",
        "vpn-auth-file",
        "flannel-backend",
        "flannel-external-ip",
        "node-external-ip",
    }
)
_SECRET: Final = frozenset({"vpn-auth"})
_HIDDEN: Final = "********"


def words(files: Mapping[str, bytes], unit: str) -> tuple[str, ...]:
    """Return a k3s service's arguments from its configuration files, followed by those of its command line.

    Only the options that the audit uses are returned, which leaves out tokens and URLs with passwords.

    Args:
        files: contents of the unit, environment and configuration files, by absolute path.

    Raises:
        SourceFailed: a file cannot be parsed.
    """
    args = [
        arg for path in (k3s.CONFIG, *k3s.parts(files, k3s.CONFIG)) for arg in _written(path, files.get(path, b""))
    ]
    rest = iter(k3s.service(files, unit).words)
    for arg in rest:
        key, equals, value = arg.removeprefix("--").partition("=")
        if arg.startswith("--") and key in _READ:
            args.append(_word(key, value if equals else next(rest, "")))
    return tuple(args)


def _word(key: str, value: Any) -> str:
    return f"--{key}={_HIDDEN if key in _SECRET else value}"


def _written(path: str, text: bytes) -> Iterator[str]:
    try:
        document = bounded_yaml.load(text, YAML(typ="safe", pure=True)) if text.strip() else {}
    except (YAMLError, ValueError) as error:
        raise SourceFailed(f"cannot parse {path}: {type(error).__name__}") from None
    for key, value in document.items() if isinstance(document, dict) else ():
        name = str(key).rstrip("+")  # "key+" appends to the value from earlier files
        for item in value if isinstance(value, list) else [value]:
            if name in _READ:
                yield _word(name, item)
