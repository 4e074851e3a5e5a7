"""Options that several commands have in common."""

from __future__ import annotations

import click

PORT = 7001

endpoints_option = click.option(
    "--endpoints",
    envvar="COTERIE_ENDPOINTS",
    default=f"tcp://127.0.0.1:{PORT}",
    show_default=True,
    help="Where to ask; one node is enough. Also COTERIE_ENDPOINTS.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
