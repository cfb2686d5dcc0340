"""Hostile YAML is a YAML error."""

import pytest
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.common import safe_yaml

MERGES = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [{f'*a{n}, ' * 9}]}}\n" for n in range(12))


@pytest.mark.parametrize("text", ["%YAML 1.9\n---\na: 1", "!!omap [a: 1, a: 2]", r'"\Uffffffff"', MERGES], ids=len)
def test_hostile_document_is_refused(text: str) -> None:
    with pytest.raises(YAMLError):
        safe_yaml.load(text, YAML(typ="safe", pure=True))
