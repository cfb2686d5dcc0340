"""The stories in which drkit has once broken a promise."""

from pathlib import Path

import pytest

from tests.histories.owner import DEAD_ENDS
from tests.histories.play import replay
from tests.histories.story import parse_story
from tests.support.draws import draw
from tests.support.stages import variants

pytestmark = pytest.mark.hours

_STORIES = sorted(file.stem for file in Path(__file__).with_name("failures").glob("*.story"))
_MAIN = "applications"
_OTHERS = draw([name for name in _STORIES if name != _MAIN], 3)


@pytest.mark.parametrize("name", variants([_MAIN, *_OTHERS], main=[_MAIN], others="release"))
def test_story_breaks_no_promise(name: str) -> None:
    """Each story needs a cluster of its own. So the main one has many past failures side by side."""
    story = parse_story((Path(__file__).with_name("failures") / f"{name}.story").read_text())

    play = replay(story, print)

    assert [failure.violation for failure in play.failures.values()] == []
    assert play.checked[DEAD_ENDS] == 0
    assert play.story == story, "an event was impossible, so the story no longer tests what it was written for"
