"""What drkit may show of a user's databases and cluster: names, counts and versions, but no other values.

Each module is an allow list for one kind of text. It is applied where the text enters drkit, so output, logs, journals,
reports, notifications and the support bundle need no rule of their own. drkit's own secrets are the subject of
``drkit.common.redaction``. The allow lists for one kind of source are with that kind, such as ``Details.shown``.
"""
