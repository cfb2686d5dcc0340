"""The only code that imports Borg. It calls and patches names for which Borg promises nothing, even in a patch release.

Two programs use it, each in a process of its own. drkit's main process never imports Borg.

- The guard (``guard.py``) is Borg's command line with additional checks and a few more commands. It runs on this
  machine.
- The volume agent (``drkit.sources.volumes.agent``) uses Borg as a library. It is sent to a node together with this
  package, which therefore imports nothing else of drkit.

``required_names.py`` lists every name of Borg that is used or patched here. Both programs check that list before they
do any work. Borg's objects stay inside this package, except for the records of files that ``items.py`` declares.
"""
