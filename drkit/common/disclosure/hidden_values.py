"""The mark for a hidden value, and the switch that shows the original to the user.

An error of a database or of the API server can quote a row or a Secret. The code that receives such a text replaces
each value with ``HIDDEN``, and passes both versions to ``show_on_request``.
"""

from __future__ import annotations

import errno
import os
import re
import sys

from drkit.common.redaction import mask
from drkit.common.text_format import printable_lines

HIDDEN = "<hidden>"
"""Not valid SQL, so that a statement with hidden values cannot be run by mistake."""
SHOW_VARIABLE = "DRKIT_SHOW_VALUES"

_SYSTEM_MESSAGES = sorted(map(os.strerror, errno.errorcode), reverse=True)
"""In reverse order, so that "No such device or address" is tried before "No such device"."""
SYSTEM_ERRORS = "|".join(re.escape(message) for message in _SYSTEM_MESSAGES)
"""A pattern for the operating system's messages, such as "No space left on device"."""


def show_on_request(original: str, public: str) -> str:
    """Return ``public``, which is the ``original`` text with its values hidden.

    If the user has set ``DRKIT_SHOW_VALUES=1``, also print the original to stderr, bypassing drkit's logs.
    """
    if original != public and os.environ.get(SHOW_VARIABLE) == "1":
        sys.stderr.write(f"with values: {printable_lines(mask(original))}\n")
    return public
