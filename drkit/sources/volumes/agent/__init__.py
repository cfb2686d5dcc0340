"""The agent: the program that runs Borg where a volume's files are. ``agent_session.py`` sends it there for each task.

It runs in the interpreter of that machine's Borg, so it must work with Python 3.10 and with Borg 1.2 and 1.4, and may
import nothing else but ``drkit.vault.guard``. It calls Borg's modules because the command line can neither select an
archive by its id, nor compare files with an archive without downloading it.
"""
