"""The options of a database server in its pod's spec, which tell a client how to connect.

drkit sends them to the script that dumps or loads the database in the pod, so that the user need not configure them.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise

from drkit.cluster.kube.api import Object

_OPTION = re.compile(
    r"--(?P<name>requirepass|port|socket|unixsocket|include|user|tls-port|tls-cert-file|tls-key-file"
    r"|tlsMode|tlsCertificateKeyFile)(?:[= ](?P<value>.*))?"
)
_VARIABLE = re.compile(r"^\$[({](?P<name>\w+)[)}]$")
"""A value that is a variable: Kubernetes's ``$(NAME)``, or the shell's ``${NAME}``."""
_SCRIPT_FLAG = re.compile("-[a-z]*c[a-z]*")
"""The flag of a shell that a script follows, such as ``-c`` or ``-ec``."""
_MAX_BYTES = 4096


def server_options(container: Object) -> bytes:
    """Return the lines that ``login.sh`` reads, such as ``port 6380`` or ``requirepass $PASSWORD``, and an empty one.

    They may hold a password, so they must go to stdin, and never become an argument.
    """
    lines = []
    for word, next_word in pairwise([*_words(container), ""]):
        if option := _OPTION.fullmatch(word):
            value = option["value"] or next_word
            value = _VARIABLE.sub(r"$\g<name>", value)  # both forms become $NAME
            lines.append(f"{option['name']} {value}")
        elif word.endswith((".conf", ".yaml", ".yml")):
            lines.append(f"config-file {word.removeprefix('--config=')}")

    text = "\n".join(line for line in lines if line.isprintable())
    limited = text.encode()[:_MAX_BYTES].rstrip(b"\n")
    return limited + b"\n\n" if limited else b"\n"


def requirepass_variables(container: Object) -> list[str]:
    """Return the variables from which the arguments of Redis take its password."""
    return re.findall(r"^requirepass \$(\w+)$", server_options(container).decode(errors="replace"), re.MULTILINE)


def _words(container: Object) -> Iterator[str]:
    """Yield the container's command and arguments. A script after ``sh -c`` is split into its words."""
    command = container.get("command") or ()
    arguments = container.get("args") or ()

    for previous, argument in pairwise(["", *command, *arguments]):
        if _SCRIPT_FLAG.fullmatch(previous):
            with suppress(ValueError):  # shlex does not understand every script
                yield from shlex.split(argument.replace("\\\n", " "))
        else:
            yield argument
