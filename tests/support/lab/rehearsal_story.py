"""The rehearsals in a cluster's life: one that passes, and one that finds the faults which no plan can see."""

from __future__ import annotations

import json
from typing import Any

from drkit.common.text_format import format_duration
from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.outside_calls import NAMESPACE, OutsideCalls
from tests.support.lab.world import World
from tests.support.runbooks import document

_REHEARSE = "drkit rehearse"


def run_init(world: World) -> AdminMachine:
    """Boot the owner's machine, and type the README's commands up to the rehearsal."""
    machine = world.boot_machine()
    world.hand_out_credentials(machine)

    machine.type(first_commands().partition(_REHEARSE)[0], world.init_answers())
    world.move_to_a_quiet_hour(machine)
    return machine


def first_commands() -> str:
    return next(block.text for block in document("README.md").blocks if block.text.startswith("drkit init  "))


def rehearse_until_safe(machine: AdminMachine, calls: OutsideCalls) -> None:
    """Type the rest of these commands. The last backup must have the calling pods."""
    with calls.production_untouched():
        screen = machine.type(_REHEARSE + first_commands().partition(_REHEARSE)[2])

    record = last_record(machine)
    aspects = {entry["name"]: {check["aspect"] for check in entry["checks"]} for entry in record["applications"]}

    assert {entry["outcome"] for entry in record["applications"]} == {"passed"}, screen
    assert aspects["docfast"] == {"workloads", "public names"}
    assert aspects["wiki"] == aspects["postgres"] == {"workloads", "data"}
    assert {"datastore", "volumes/wiki/pages", "database/postgres/main-db/docfast"} <= set(record["verified"])
    assert set(calls.destinations) <= set(record["dependencies"][NAMESPACE])
    assert len(calls.world.servers()) == len(calls.world.topology.nodes)

    assert "k3s: SAFE" in screen
    assert format_duration(record["rto_seconds"]) in machine.type("drkit status --verbose")


def last_record(machine: AdminMachine) -> Any:
    return json.loads(machine.read("$(ls ~/.local/state/drkit/rehearsals/k3s/*.json | tail -n 1)"))
