"""A tar of pg_dump's directory gives pg_restore the same objects and data as the directory itself."""

import re
import subprocess

import pytest

from drkit.common.errors import VerificationFailed
from drkit.earlier_formats.directory_dump import convert
from tests.support import builders
from tests.support.postgres.versions import bin_dir

SCHEMA = """
    create table public.empty (id int);
    create table public.orders (id serial primary key, note text);
    insert into public.orders (note) select repeat('grüß', 50) from generate_series(1, 3000);
    select lo_from_bytea(0, 'an attachment'), lo_from_bytea(0, '');
"""


@pytest.fixture
def directory(tmp_path, postgres, database):
    address = postgres.address(database(SCHEMA))
    options = ["--format=directory", "--compress=0", f"--file={tmp_path}/dump"]
    subprocess.run([bin_dir() / "pg_dump", *options, address], check=True)

    return tmp_path / "dump"


def convert_directory(directory):
    tar = subprocess.check_output(["tar", "--create", "--file=-", "--sort=name", f"--directory={directory}", "."])
    return b"".join(convert((block for block in [tar]), builders.source()))


def script_of(*arguments, dump=None):
    script = subprocess.check_output([bin_dir() / "pg_restore", "--file=-", *arguments], input=dump)
    return re.sub(rb"\\(un)?restrict \w+", b"", script)  # a random key


def test_converted_dump_has_the_same_script(directory):
    expected = script_of(directory)

    assert b"an attachment".hex().encode() in expected
    assert script_of(dump=convert_directory(directory)) == expected


def test_missing_file_is_damage(directory):
    min(directory.glob("[0-9]*.dat")).unlink()

    with pytest.raises(VerificationFailed, match="incomplete"):
        convert_directory(directory)
