"""The entry point of ``drkit`` and ``python -m drkit``. It imports nothing that needs Linux before it has checked."""

import platform
import sys

from drkit.common.bundled_files import bundled_path
from drkit.common.errors import PreflightFailed


def main() -> None:
    """Run the command line, or show how to use the image on another system than Linux."""
    if platform.system() != "Linux":
        sys.stderr.write(_describe_image())
        sys.exit(PreflightFailed.exit_code)

    from drkit.cli.main import main as run_command_line  # noqa: PLC0415 - needs Linux

    run_command_line()


def _describe_image() -> str:
    runbook = (bundled_path("runbooks") / "every-node-lost.md").read_text(encoding="utf-8")
    commands = "".join(line for line in runbook.splitlines(keepends=True) if line.startswith("docker "))

    return (
        f"error: drkit runs on Linux, and this is {platform.system()}\n"
        f"hint: use its image. In a clone, this builds it and restores a cluster:\n{commands}"
    )


if __name__ == "__main__":
    main()
