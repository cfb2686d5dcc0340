"""The database demo: back up a shop's database, drop it, restore it and compare the result."""

from __future__ import annotations

import shutil
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import psycopg

from demo import compare, data
from demo.play import ActFailed, Play
from demo.stage import Stage

if TYPE_CHECKING:
    from pathlib import Path

    from demo.compare import Portrait
    from demo.data import Shop

_TARGET_ALIVE = 14
_VERIFICATION_FAILED = 13
_RESTORE = ("restore", "--to", "spare", "--only", "database/shop")
_SHOWN = 3


@dataclass
class ShopPlay(Play[Stage]):
    """State shared by the steps of the database demo."""

    shop: Shop | None = None
    portraits: dict[str, Portrait] = field(default_factory=dict)


def set_up(play: ShopPlay) -> None:
    """Create the databases and the configuration."""
    site, terminal = play.stage, play.terminal
    with play.act("Set up a shop database and a vault over SSH") as step:
        play.shop = data.build(site.postgres)
        extensions = ", ".join(play.shop.extensions) or "none (contrib is not installed here)"
        terminal.line(
            f"PostgreSQL {site.postgres.major} on 127.0.0.1:{site.postgres.port}, started for this demonstration"
        )
        terminal.line(f"  databases shop and shop_staging: {play.shop.rows:,} rows, {play.shop.size / 1e6:.0f} MB")
        terminal.line(f"  partitions, large objects, policies, odd names; extensions: {extensions}")
        terminal.line(f"sshd on 127.0.0.1:{site.box.port}: one key, a forced `borg serve`, no shell")
        terminal.line("drkit.yaml:")
        terminal.listing(site.configure("drkit.yaml", site.box.url(site.repository.name)))
        step.proven = f"{play.shop.rows:,} rows, {play.shop.size / 1e6:.0f} MB in two databases"


def check(play: ShopPlay) -> None:
    """Test every connection."""
    with play.act("Check the setup") as step:
        play.drkit("check")
        step.proven = "programs found, vault and databases reachable"


def first_backup(play: ShopPlay) -> None:
    """Create the first recovery point."""
    with play.act("Take the first backup") as step:
        play.drkit("backup")
        step.proven = "signed recovery point created"


def second_backup(play: ShopPlay) -> None:
    """Change the data and create a second recovery point."""
    with play.act("Change the data and back up again") as step:
        play.portraits["yesterday"] = _portray(play)
        data.change(play.stage.postgres)
        play.terminal.line(
            "orders came in, prices rose, old payments were deleted, a table for gift cards was added"
        )
        play.drkit("backup")
        play.portraits["today"] = _portray(play)
        step.proven = "second recovery point created"


def points(play: ShopPlay) -> None:
    """List the recovery points and their differences."""
    with play.act("List and compare recovery points") as step:
        play.drkit("points")
        play.drkit("points", "diff")
        step.proven = "changes are shown table by table"


def verify(play: ShopPlay) -> None:
    """Restore into a scratch server and compare fingerprints."""
    with play.act("Verify the backup with a test restore") as step:
        play.drkit("verify", "--deep")
        step.proven = "signatures, checksums and restored data match"


def refuse(play: ShopPlay) -> None:
    """Show that drkit refuses to overwrite a live database."""
    with play.act("Try to restore over a live database") as step:
        play.drkit(*_RESTORE, expected=_TARGET_ALIVE)
        _see_equal(play, "today")
        step.proven = f"refused with exit code {_TARGET_ALIVE}, nothing changed"


def destroy(play: ShopPlay) -> None:
    """Drop the database and its roles."""
    with play.act("Destroy the database") as step:
        data.destroy(play.stage.postgres)
        play.terminal.line("dropped database shop and all its roles", "red")
        try:
            data.connect(play.stage.postgres, data.SHOP).close()
        except psycopg.OperationalError as error:
            play.terminal.line(f"PostgreSQL reports: {str(error).rpartition('FATAL:')[2].strip()}")
        else:
            raise ActFailed("the database still exists")
        step.proven = "database and roles dropped"


def restore(play: ShopPlay) -> None:
    """Show the restore plan, then run it."""
    with play.act("Restore the database") as step:
        play.drkit(*_RESTORE, "--plan")
        seconds = play.drkit(*_RESTORE)
        step.proven = f"database and roles restored in {seconds:.1f} s"


def see_same(play: ShopPlay) -> None:
    """Compare the restored database with the original, and check that the comparison detects changes."""
    with play.act("Compare with the original, without drkit") as step:
        comparisons = _see_equal(play, "today")
        rows = [["", "COMPARED", "COUNT"]]
        rows += [["ok", comparison.kind, f"{comparison.count:,}"] for comparison in comparisons]
        play.terminal.table(rows, numbers=(2,))
        assert play.shop is not None  # noqa: S101 - set by the first step
        address = play.stage.postgres.address(data.SHOP, user=data.APPLICATION, password=play.shop.password)
        with psycopg.connect(address) as application:
            application.execute("select from public.orders limit 1")
        play.terminal.line(f"{data.APPLICATION} logs in with its original password and reads its orders")
        undetected = not any(
            comparison.different for comparison in compare.compare(play.portraits["yesterday"], play.portraits["today"])
        )
        if undetected:
            raise ActFailed("the comparison did not detect the changes between the two backups")
        count = compare.rows(play.portraits["today"])
        step.proven = f"{count:,} rows, {comparisons[0].count} tables, large objects, grants: identical"


def corrupt(play: ShopPlay) -> None:
    """Corrupt one byte in a copy of the vault and show that verification fails."""
    with play.act("Detect a corrupted backup") as step:
        copy = play.stage.directory / "copy"
        shutil.copytree(play.stage.repository, copy)
        play.stage.configure("copy.yaml", str(copy))
        play.terminal.line("an intact copy of the vault:")
        play.drkit("verify", "--config", "copy.yaml")
        file, position = _flip_byte(copy)
        play.terminal.line()
        play.terminal.line(
            f"and with one byte changed: {file.relative_to(copy)}, byte {position:,} of {file.stat().st_size:,}", "red"
        )
        play.drkit("verify", "--config", "copy.yaml", expected=_VERIFICATION_FAILED)
        step.proven = f"one byte of {_size(copy) / 1e6:.0f} MB changed: detected, exit code {_VERIFICATION_FAILED}"


ALL = (set_up, check, first_backup, second_backup, points, verify, refuse, destroy, restore, see_same, corrupt)


def _portray(play: ShopPlay) -> compare.Portrait:
    with data.connect(play.stage.postgres, data.SHOP) as database:
        return compare.portray(database)


def _see_equal(play: ShopPlay, day: str) -> list[compare.Compared]:
    """Compare the shop with an earlier snapshot. Raise ``StepFailed`` if anything differs."""
    comparisons = compare.compare(play.portraits[day], _portray(play))
    mismatches = [comparison for comparison in comparisons if comparison.different]
    for comparison in mismatches:
        hidden = len(comparison.different) - _SHOWN
        more = f" and {hidden} more" if hidden > 0 else ""
        names = ", ".join(comparison.different[:_SHOWN])
        play.terminal.line(f"{comparison.kind} differ: {names}{more}", "red")
    if mismatches:
        raise ActFailed(f"the database has changed: {', '.join(comparison.kind for comparison in mismatches)}")
    return comparisons


def _flip_byte(repository: Path) -> tuple[Path, int]:
    """Invert one byte in the middle of the largest segment, and return the file and the position."""
    segments = [path for path in (repository / "data").rglob("*") if path.is_file()]
    largest = max(segments, key=lambda path: path.stat().st_size)
    position = largest.stat().st_size // 2
    with largest.open("r+b") as file:
        file.seek(position)
        original = file.read(1)[0]
        file.seek(position)
        file.write(bytes([original ^ 0xFF]))
    return largest, position


def _size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
