"""The users in a MongoDB archive, which is untrusted. ``dump_readers.read_mongodb`` describes its format."""

from __future__ import annotations

import base64
import io
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from drkit.sources.commands.dump_readers import BLOCK_HEADER, BSON_LENGTH_BYTES, BSON_TRUE, next_document, read_prelude
from drkit.sources.objects.restore.secret_passwords import scram_stored_key

_ID = re.compile(rb"\x02_id\0.{4}(?P<name>[^\0]+)\0", re.DOTALL)
_CREDENTIALS = re.compile(
    rb"\x03SCRAM-SHA-256\0.{4}\x10iterationCount\0(?P<iterations>.{4})"
    rb"\x02salt\0.{4}(?P<salt>[A-Za-z0-9+/]{38}==)\0"
    rb"\x02storedKey\0.{4}(?P<stored_key>[A-Za-z0-9+/]{43}=)\0",
    re.DOTALL,
)

# These limit the time and the memory that a dump can cost. MongoDB's default is 15,000 iterations.
_MAX_ITERATIONS = 100_000
_MAX_USERS = 1000
_MAX_USER_BYTES = 64 * 1024


@dataclass(frozen=True)
class MongoUser:
    """A complete BSON document of ``admin.system.users``. Its name is ``DATABASE.USER``."""

    name: str
    document: bytes = field(repr=False)

    def accepts(self, password: str) -> bool:
        """Return whether this is the user's password for SCRAM-SHA-256, the default since MongoDB 4.0."""
        credentials = _CREDENTIALS.search(self.document)
        if credentials is None:
            return False

        iterations = int.from_bytes(credentials["iterations"], "little")
        if not 0 < iterations <= _MAX_ITERATIONS:
            return False

        salt = base64.b64decode(credentials["salt"])
        return scram_stored_key(password, salt, iterations) == base64.b64decode(credentials["stored_key"])


def read_users(dump: io.BufferedReader) -> Iterator[MongoUser]:
    """Yield the users. mongodump writes them before the data, which is not read."""
    for document in islice(_read_documents(dump), _MAX_USERS):
        identity = _ID.match(document)
        length = BSON_LENGTH_BYTES + len(document)

        if identity and length <= _MAX_USER_BYTES:
            name = identity["name"].decode(errors="replace")
            yield MongoUser(name, length.to_bytes(BSON_LENGTH_BYTES, "little") + document)


def _read_documents(dump: io.BufferedReader) -> Iterator[bytes]:
    if "admin.system.users" not in read_prelude(dump):
        return

    while dump.peek(1) and (header := BLOCK_HEADER.match(next_document(dump))):
        has_users = header["database"] == b"admin" and header["collection"] == b"system.users"
        if has_users and header["is_last"] == BSON_TRUE:
            return

        while document := next_document(dump):
            if has_users:
                yield document
