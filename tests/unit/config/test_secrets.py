"""Fetching secrets and keeping them out of output and child processes."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.sql.connection import libpq_environment, parse_dsn
from drkit.common import process, redaction
from drkit.common.errors import ConfigurationError
from drkit.common.process import TAIL_LINES, tail
from drkit.config import secrets
from drkit.config.sections import Secret

PASSWORD = "s3cret:with\\odd @characters"


def test_secret_is_read_from_a_file_without_trailing_newline(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("pass phrase \r\n")
    assert secrets.fetch(Secret(file=tmp_path / "secret"), "passphrase") == "pass phrase "


def test_secret_is_read_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRKIT_TEST", "from the environment")
    assert secrets.fetch(Secret(env="DRKIT_TEST"), "passphrase") == "from the environment"


@pytest.mark.parametrize("command", ["printf 'from a command\\n'", ["printf", "from a command"]])
def test_secret_is_read_from_a_command(command: str | list[str]) -> None:
    assert secrets.fetch(Secret(command=command), "passphrase") == "from a command"


def test_only_secret_commands_inherit_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRKIT_TEST", "from the environment")
    assert b"from the environment" not in process.run(["env"], deadline=30).stdout
    assert secrets.fetch(Secret(command=["printenv", "DRKIT_TEST"]), "passphrase") == "from the environment"


@pytest.mark.parametrize(
    ("secret", "message"),
    [
        (Secret(file=Path("/nonexistent/secret")), "/nonexistent/secret does not exist"),
        (Secret(file=Path("/")), "cannot be read"),
        (Secret(file=Path("/dev/null")), "is empty"),
        (Secret(env="DRKIT_NOT_SET"), "DRKIT_NOT_SET is not set"),
        (Secret(command="true"), "is empty"),
        (Secret(command="false"), "exited with 1"),
        (Secret(command="no-such-program-here"), "no-such-program-here"),
        (Secret(command=""), "the command is empty"),
    ],
)
def test_missing_secret_error_names_key_and_source(secret: Secret, message: str) -> None:
    with pytest.raises(ConfigurationError) as missing:
        secrets.fetch(secret, "vaults.databases.passphrase")
    assert missing.value.message.startswith("vaults.databases.passphrase: ")
    assert message in missing.value.message


def test_fetched_secret_is_masked_automatically(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("correct horse\n")
    secrets.fetch(Secret(file=tmp_path / "secret"), "passphrase")
    assert redaction.mask("borg reported: 'correct horse'?") == "borg reported: '***'?"


def test_url_encoded_secret_is_masked() -> None:
    redaction.register_secret(PASSWORD)
    for address in ("s3cret%3Awith%5Codd%20%40characters", "s3cret%3Awith%5Codd+%40characters"):
        assert redaction.mask(f"postgresql://u:{address}@db/d") == "postgresql://u:***@db/d"


def test_the_longest_secret_is_masked_first() -> None:
    """A secret that contains another one must not be left partly visible."""
    redaction.register_secret("horse")
    redaction.register_secret("correct horse battery")
    assert redaction.mask("correct horse battery, horse") == "***, ***"


def test_short_values_are_not_masked() -> None:
    """Masking a three-letter password would make messages unreadable."""
    redaction.register_secret("abc")
    redaction.register_secret("")
    assert redaction.mask("abc") == "abc"


@given(st.lists(st.text("abc", min_size=4, max_size=8), max_size=5), st.text("abcx ", max_size=60))
def test_no_secret_is_left_in_masked_text(registered: list[str], text: str) -> None:
    redaction._secrets.clear()
    for secret in registered:
        redaction.register_secret(secret)
    masked = redaction.mask(text)
    assert not any(secret in masked for secret in registered)
    assert registered or masked == text


def test_tail_returns_last_non_empty_lines_without_secrets() -> None:
    redaction.register_secret("correct horse")
    output = "\n\n".join([*(f"line {number}" for number in range(50)), "pass correct horse"])
    assert tail(output).splitlines() == [*(f"line {number}" for number in range(51 - TAIL_LINES, 50)), "pass ***"]
    assert tail("") == ""


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://owner:s3cret%3Awith%5Codd%20%40characters@db:6432/billing",
        "postgres://owner:s3cret%3Awith%5Codd%20%40characters@db:6432/billing",
        "host=db port=6432 user=owner dbname=billing password='s3cret:with\\\\odd @characters'",
    ],
)
def test_connection_string_is_parsed_and_its_password_masked(text: str) -> None:
    dsn = parse_dsn(text, "dsn")
    assert dsn.parameters == {"host": "db", "port": "6432", "user": "owner", "dbname": "billing"}
    assert dsn.password == PASSWORD
    assert dsn.database == "billing"
    assert redaction.mask(PASSWORD) == "***"
    for rendered in (repr(dsn), str(dsn), dsn.display_name, repr(dsn.with_database("other"))):
        assert PASSWORD not in rendered
    assert dsn.display_name == "owner@db:6432/billing"
    assert dsn.with_database("other").database == "other"


@pytest.mark.parametrize("text", ["postgresql://u:geheim@[::1/d", "password=geheim nonsense", "password='geheim"])
def test_invalid_connection_string_is_not_echoed(text: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        parse_dsn(text, "databases.billing.dsn")
    assert refused.value.message.startswith("databases.billing.dsn: ")
    assert "geheim" not in refused.value.message + refused.value.hint
    assert refused.value.__suppress_context__


def test_password_is_passed_in_a_private_in_memory_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGPASSWORD", "from outside")
    escaped = PASSWORD.replace("\\", "\\\\")
    dsn = parse_dsn(f"host=db port=5 user=u dbname=d password='{escaped}'", "dsn")

    with libpq_environment(dsn) as (
        environment,
        (fd,),
    ):
        file = Path(environment["PGPASSFILE"])
        assert file == Path(f"/proc/self/fd/{fd}")
        for _ in range(2):
            assert file.read_text() == "*:*:*:*:s3cret\\:with\\\\odd @characters\n"
        assert stat.S_IMODE(file.stat().st_mode) == 0o600

        assert not any(PASSWORD in value for value in environment.values())
        assert "PGPASSWORD" not in environment
        assert {"PGHOST": "db", "PGPORT": "5", "PGUSER": "u", "PGDATABASE": "d"}.items() <= environment.items()

    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


def test_no_password_file_is_created_without_a_password() -> None:
    with libpq_environment(parse_dsn("host=/run/postgresql dbname=d", "dsn")) as (environment, descriptors):
        assert "PGPASSFILE" not in environment
        assert descriptors == ()
