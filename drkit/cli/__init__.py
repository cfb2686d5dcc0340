"""The command line, one command per file. Commands import their dependencies lazily to keep ``--help`` fast."""
