"""The command line. A command checks its options, calls a use case in another package, and prints the result.

Each module registers its commands in ``add_to``. A command's docstring is its help page, and the numbers that it passes
to ``exit_codes_help`` are keys of ``drkit.common.errors.EXIT_CODES``.

Commands import their dependencies lazily to keep ``--help`` fast.
"""
