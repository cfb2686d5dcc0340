"""The recovery key: one line that the user stores once, and that finds and opens everything.

drkit keeps ``drkit.yaml`` and all other keys as the *sealed configuration*: encrypted to that key, signed, and stored
beside a vault and in each locked copy. ``publish.py`` keeps it current, and ``fetch.py`` reads it on a new machine.
"""
