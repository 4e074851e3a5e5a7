"""Options shared by the node commands."""

from __future__ import annotations

from pathlib import Path

import click

PORT = 7001
DATA = "coterie-data"


def listed(endpoints: str) -> list[str]:
    """Split a comma-separated list of endpoints."""
    return [part.strip() for part in endpoints.split(",") if part.strip()]


data_option = click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    default=DATA,
    envvar="COTERIE_DATA",
    show_default=True,
    help="Data directory of the cluster.",
)

endpoints_option = click.option(
    "--endpoints",
    envvar="COTERIE_ENDPOINTS",
    default=f"tcp://127.0.0.1:{PORT}",
    show_default=True,
    help="Nodes to contact; one is enough. Also COTERIE_ENDPOINTS.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
