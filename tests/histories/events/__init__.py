"""All that can happen in a history. Each event is one function, whose name is its verb in a story."""

from tests.histories.events import changes, disasters, repairs, setups
from tests.histories.events.registry import EVENTS, EventType, Role

__all__ = ["EVENTS", "EventType", "Role", "changes", "disasters", "repairs", "setups"]
