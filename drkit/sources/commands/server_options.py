"""The options of a database server in its pod's spec, which tell a client how to connect."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise

from drkit.cluster.kube.api import Object

_OPTION = re.compile(
    r"--(requirepass|port|socket|unixsocket|include|user|tls-port|tls-cert-file|tls-key-file"
    r"|tlsMode|tlsCertificateKeyFile)(?:[= ](.*))?"
)
_VARIABLE = re.compile(r"^\$[({](\w+)[)}]$")
_MAX_BYTES = 4096


def server_options(container: Object) -> bytes:
    """Return the lines that ``login.sh`` reads. They may hold a password, so they must not become an argument."""
    lines = []
    for word, following in pairwise([*_words(container), ""]):
        if option := _OPTION.fullmatch(word):
            lines.append(option[1] + " " + _VARIABLE.sub(r"$\1", option[2] or following))
        elif word.endswith((".conf", ".yaml", ".yml")):
            lines.append(f"config-file {word.removeprefix('--config=')}")
    text = "\n".join(line for line in lines if line.isprintable()).encode()[:_MAX_BYTES].rstrip(b"\n")
    return text + b"\n\n" if text else b"\n"


def _words(container: Object) -> Iterator[str]:
    """Yield the command and its arguments, and of a script after ``sh -c`` its words."""
    for previous, argument in pairwise(["", *(container.get("command") or ()), *(container.get("args") or ())]):
        if re.fullmatch("-[a-z]*c[a-z]*", previous):
            with suppress(ValueError):
                yield from shlex.split(argument.replace("\\\n", " "))
        else:
            yield argument
