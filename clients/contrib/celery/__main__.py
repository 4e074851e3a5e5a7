"""The command that removes arguments from a Celery site's queues."""

from __future__ import annotations

import click

from ...errors import CoterieError
from .broker import leftovers
from .broker.arguments import NAMES
from .cluster import Cluster
from .routing.catalog import Catalog


@click.group()
def main() -> None:
    """Manage the queues of a Celery site."""


@main.command()
@click.argument("url")
@click.argument("queues", nargs=-1, required=True)
@click.option(
    "--argument",
    "arguments",
    type=click.Choice(list(NAMES.values())),
    multiple=True,
    required=True,
    help="What to remove; may be repeated.",
)
@click.option("--keyprefix", default="", help="The site's global_keyprefix.")
def unset(url: str, queues: tuple[str, ...], arguments: tuple[str, ...], keyprefix: str) -> None:
    """Remove a TTL or limit from QUEUES at the broker URL, and keep their tasks."""
    try:
        site = Cluster(url).with_keyprefix(keyprefix)
        with site.client:
            declared = Catalog(site).queues
            if unknown := [queue for queue in queues if declared.get(queue) is None]:
                raise click.ClickException(
                    f"the site has no queue {unknown[0]!r}, so nothing was changed; "
                    "check the name, the URL's namespace and --keyprefix"
                )
            for queue in queues:
                removed = leftovers.unset(site, queue, arguments)
                values = ", ".join(f"{name}={value}" for name, value in removed.items())
                click.echo(f"{queue}: removed {values or 'nothing'}")
                if NAMES["ttl"] in removed:
                    click.echo(f"{queue}: tasks that are already queued keep their TTL")
    except (CoterieError, ValueError, OSError) as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main(prog_name=leftovers.COMMAND)
