"""Simulated days of one installation. ``tests/e2e/keep_running/test_unattended.py`` says what they show.

``plan.py`` says what happens on each day, and ``story.py`` lives through that and judges it. All of it runs in
namespaces of its own, in which ``clock.py`` sets the date for every program.
"""
