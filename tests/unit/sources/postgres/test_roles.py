"""Parsing ``pg_dumpall`` globals scripts and creating only the missing roles."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from drkit.sources.postgres.role_diff import diff_roles
from drkit.sources.postgres.roles import created_roles, missing_role_statements, script_digest, split_statements

SCRIPT = r"""
--
-- PostgreSQL database cluster dump; with a semicolon
--

\restrict abcDEF

SET default_transaction_read_only = off;
CREATE ROLE app;
ALTER ROLE app WITH NOSUPERUSER LOGIN PASSWORD 'SCRAM-SHA-256$4096:a;b--c''d';
CREATE ROLE "we""ird; role
name";
ALTER ROLE "we""ird; role
name" WITH NOSUPERUSER; -- a comment; here
ALTER ROLE app SET search_path TO E'a\'; DROP ROLE postgres; --', 'b\';
ALTER ROLE app IN DATABASE billing SET work_mem TO '1MB';
CREATE ROLE postgres;
ALTER ROLE postgres WITH SUPERUSER;
GRANT app TO "we""ird; role
name" WITH ADMIN OPTION, INHERIT TRUE GRANTED BY postgres;
GRANT app TO postgres GRANTED BY postgres;
GRANT elsewhere TO app GRANTED BY postgres;

\unrestrict abcDEF
"""
WEIRD = 'we"ird; role\nname'

_ROLES = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=20)


def _quoted(role: str) -> str:
    return '"' + role.replace('"', '""') + '"'


def test_statement_splitting_respects_quotes_and_comments() -> None:
    found = list(split_statements(SCRIPT))
    assert len(found) == 12
    assert found[0] == "SET default_transaction_read_only = off"
    assert found[2].endswith("'SCRAM-SHA-256$4096:a;b--c''d'")
    assert found[4].startswith('ALTER ROLE "we""ird; role\nname" WITH')
    assert found[5] == r"ALTER ROLE app SET search_path TO E'a\'; DROP ROLE postgres; --', 'b\'"
    assert not any("restrict" in statement for statement in found)


def test_missing_roles_are_created_and_existing_ones_unchanged() -> None:
    run = missing_role_statements(SCRIPT, ["postgres"])
    assert created_roles(run) == ["app", WEIRD]
    assert not any(statement.startswith(("CREATE ROLE postgres", "ALTER ROLE postgres")) for statement in run)
    assert missing_role_statements(SCRIPT, ["postgres", "app", WEIRD]) == []


def test_memberships_lose_their_grantor() -> None:
    """The grantor may not exist. Memberships in unknown roles are skipped."""
    grants = [statement for statement in missing_role_statements(SCRIPT, ["postgres"]) if statement.startswith("GRANT")]
    assert grants == ['GRANT app TO "we""ird; role\nname" WITH ADMIN OPTION, INHERIT TRUE', "GRANT app TO postgres"]


def test_existing_roles_get_only_memberships_in_created_groups() -> None:
    script = """CREATE ROLE readers; CREATE ROLE writers; CREATE ROLE app; GRANT writers TO app; GRANT readers TO app;
        GRANT readers TO admin WITH ADMIN OPTION, INHERIT FALSE, SET FALSE GRANTED BY postgres;
        GRANT SET ON PARAMETER jit TO app; GRANT SET ON PARAMETER "a.b" TO readers WITH GRANT OPTION;"""
    assert missing_role_statements(script, ["admin", "app", "writers"]) == [
        "CREATE ROLE readers",
        "GRANT readers TO app",
        'GRANT SET ON PARAMETER "a.b" TO readers WITH GRANT OPTION',
    ]


def test_per_database_settings_are_skipped() -> None:
    """The database may not exist yet."""
    assert not any("IN DATABASE" in statement for statement in missing_role_statements(SCRIPT, ["postgres"]))


def test_only_required_roles_are_created() -> None:
    assert created_roles(missing_role_statements(SCRIPT, ["postgres"], only=["app"])) == ["app"]
    assert missing_role_statements(SCRIPT, ["postgres"], only=[]) == []


def test_the_digest_does_not_depend_on_the_random_token() -> None:
    assert script_digest(SCRIPT.encode()) == script_digest(SCRIPT.replace("abcDEF", "123xyz").encode())
    assert script_digest(SCRIPT.encode()) != script_digest(SCRIPT.replace("SCRAM", "MARCS").encode())


@given(st.lists(_ROLES, min_size=1, max_size=6, unique=True), st.data())
def test_arbitrary_role_names_are_parsed(roles: list[str], data: st.DataObject) -> None:
    existing = data.draw(st.sets(st.sampled_from(roles)))
    lines = [f"CREATE ROLE {_quoted(role)};\nALTER ROLE {_quoted(role)} WITH LOGIN;" for role in roles]
    lines += [f"GRANT {_quoted(roles[0])} TO {_quoted(role)} GRANTED BY {_quoted(roles[-1])};" for role in roles[1:]]
    run = missing_role_statements("\n".join(lines), existing)
    missing = [role for role in roles if role not in existing]
    assert created_roles(run) == missing
    expected = [
        f"{verb} ROLE {_quoted(role)}{rest}"
        for role in missing
        for verb, rest in (("CREATE", ""), ("ALTER", " WITH LOGIN"))
    ]
    expected += [f"GRANT {_quoted(roles[0])} TO {_quoted(role)}" for role in roles[1:] if {role, roles[0]} - existing]
    assert run == expected


@given(st.text())
def test_arbitrary_text_neither_hangs_nor_raises(text: str) -> None:
    missing_role_statements(text, [])


def test_changes_are_named_without_their_values() -> None:
    old = "CREATE ROLE former; CREATE ROLE app; ALTER ROLE app WITH NOSUPERUSER LOGIN PASSWORD 'an OLD one';"
    new = """CREATE ROLE readers; CREATE ROLE app; ALTER ROLE app WITH SUPERUSER LOGIN PASSWORD 'it''s NEW';
        ALTER ROLE app SET "app.key" TO 'secret'; GRANT readers TO app GRANTED BY postgres;"""

    changes = list(diff_roles("globals/shop", old, new))

    assert {change.item: change.change for change in changes} == {
        "role app: PASSWORD": "changed",
        "role app: SUPERUSER": "added",
        "role app: membership in readers": "added",
        "role app: setting app.key": "added",
        "role former": "removed",
        "role readers": "added",
    }
    assert {(change.before, change.after) for change in changes} == {(None, None)}
