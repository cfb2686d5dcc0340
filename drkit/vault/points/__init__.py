"""Recovery points: their stored form, their current state, and which of them to restore and to keep.

``docs/design/formats.md`` describes what a vault stores. Start with ``descriptor``, then ``model`` and ``catalog``.
"""
