"""A unit that the first release has installed is still this setup's."""

from pathlib import Path

from drkit.earlier_formats.systemd_unit import belongs_to, upgrade_arguments

UNIT = """\
[Unit]
X-Drkit-Cluster=shop

[Service]
Environment="XDG_STATE_HOME=/home/an owner/.local/state" "XDG_CACHE_HOME=/home/an owner/.cache"
"""


def test_only_the_command_of_the_unit_is_translated():
    of_unit = ["schedule", "run", "--config", "/etc/drkit/drkit.yaml"]
    assert upgrade_arguments(of_unit) == ["setup", *of_unit]

    for typed in (["schedule", "run"], ["schedule", "show"], ["schedule", "run", "--config", "drkit.yaml"], []):
        assert upgrade_arguments(typed) == typed


def test_unit_belongs_to_one_cluster_of_one_user():
    state = Path("/home/an owner/.local/state/drkit")

    assert belongs_to(UNIT, "shop", state)
    assert not belongs_to(UNIT, "blog", state)
    assert not belongs_to(UNIT, "shop", Path("/root/.local/state/drkit"))
