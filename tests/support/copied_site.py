"""A site with a locked copy named ``offsite``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from drkit_lab.packages import ensure_conda_programs
from tests.support.s3_servers import S3Bucket
from tests.support.site import Site


def add_copy(site: Site, bucket: S3Bucket, **options: Any) -> None:
    """Configure the copy."""
    with site.config.open("a") as file:
        file.write(f"copies: {json.dumps({'offsite': bucket.settings(site.path, **options)})}\n")


def client_environment(bucket: S3Bucket, path: str) -> dict[str, str]:
    """Return the variables that add age and rclone to a ``PATH``, with the bucket's server as the remote ``s3``."""
    programs = {"age": "age ==1.3.1", "rclone": "rclone ==1.73.3"}
    files = [ensure_conda_programs(spec.replace(" ==", "-"), [spec], [name])[name] for name, spec in programs.items()]
    remote = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENDPOINT": f"http://127.0.0.1:{bucket.server.port}"}
    remote |= {"ACCESS_KEY_ID": bucket.server.access_key, "SECRET_ACCESS_KEY": bucket.server.secret_key}
    variables = {f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()}
    return {**variables, "PATH": ":".join([*(str(Path(file).parent) for file in files), path])}
