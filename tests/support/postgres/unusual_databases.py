"""Databases with unusual names and encodings."""

from __future__ import annotations

UNUSUAL_DATABASE = """Größe "a=b" :c %s \\d"""
LATIN1_DATABASE = "Œuvre"
TABLES = [
    """create table "Zeile\n\\d :x ""y"" 'z';--" (id int primary key, t text)""",
    """insert into "Zeile\n\\d :x ""y"" 'z';--" select g, E'é\\t\\n\\\\N' || g from generate_series(1, 300) g""",
    "create table scan (id int, content oid)",
    "insert into scan select g, lo_from_bytea(0, decode(repeat(md5(g::text), 99), 'hex')) from generate_series(1, 7) g",
    "create sequence counted increment 3",
    "select setval('counted', 40)",
    "create schema other",
    "create table other.empty ()",
]
