"""Exit codes, options, the connection and output formats that commands share."""

from __future__ import annotations

import json
import math
import os
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from ..config import parsing
from ..default_endpoints import DEFAULT_ENDPOINT, default_endpoints
from ..errors import CoterieError, LockLost, PermissionDenied, Unavailable
from ..terminal import CONTROLS
from ..terminal import escaped as escaped
from .values import Seconds

if TYPE_CHECKING:
    from ..cache.cache import Cache
    from ..sync import Client

F = TypeVar("F", bound=Callable[..., Any])
TIMEOUT_S, SESSION_TTL_S = 5.0, 10.0
INPUT_BYTES_MAX = 1 << 20
"""The limit of both message bodies and cache values."""


class Failed(click.ClickException):
    """A one-line error. Subclasses set the exit code, following BSD's sysexits."""


class WrongUsage(Failed):
    exit_code = 64


class NoQuorum(Failed):
    exit_code = 69


class NotInTime(Failed):
    exit_code = 75


class Lost(Failed):
    exit_code = 76


class Denied(Failed):
    exit_code = 77


@contextmanager
def exported(variable: str, value: str) -> Iterator[None]:
    """Set an environment variable for a while."""
    before = os.environ.get(variable)
    os.environ[variable] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[variable]
        else:
            os.environ[variable] = before


def add_keys_option(command: click.Command) -> None:
    """Give `--keys` to each command in this tree that has `--endpoints`."""
    names = {option.name for option in command.params}
    if "endpoints" in names and "keys" not in names:
        click.option(
            "--keys",
            metavar="FILE",
            envvar="COTERIE_KEYS",
            is_eager=True,
            expose_value=False,
            callback=_use_keys,
            help="Key file, for a cluster with keys. Also COTERIE_KEYS.",
        )(command)
    for subcommand in getattr(command, "commands", {}).values():
        add_keys_option(subcommand)


def _use_keys(context: click.Context, _: click.Parameter, path: str | None) -> None:
    """Make the file the default of every connection that the command or its children open."""
    if path is None:
        return
    from ..config import key_files as keys

    try:
        found = keys.find(path)
    except ValueError as error:
        raise WrongUsage(str(error)) from None
    context.with_resource(exported(keys.VARIABLE, str(found or "")))
    # A benchmark without endpoints starts its own cluster, and must not load the key's instead.
    own_cluster = context.find_root().invoked_subcommand == "bench"
    if found and not own_cluster and not os.environ.get("COTERIE_ENDPOINTS"):
        context.with_resource(exported("COTERIE_ENDPOINTS", ",".join(found.current.endpoints)))
        context.meta["endpoints_source"] = f"the key file {found}: endpoints"


def standard_input() -> BinaryIO:
    if sys.stdin is None:
        raise WrongUsage("standard input is closed: '-' has nothing to read")
    return sys.stdin.buffer


def check_input_size(size: int, what: str) -> None:
    if size > INPUT_BYTES_MAX:
        raise Failed(
            f"{what} exceeds the limit of 1 MiB ({INPUT_BYTES_MAX} bytes); "
            "store it elsewhere and send a reference"
        )


def _parse_endpoints(context: click.Context, _: click.Parameter, value: str) -> str:
    try:
        found = context.meta["endpoints"] = ",".join(parsing.endpoints(value))
    except ValueError as error:
        from_variable = value == os.environ.get("COTERIE_ENDPOINTS")
        variable = context.meta.get("endpoints_source", "COTERIE_ENDPOINTS")
        source = variable if from_variable else "--endpoints"
        raise WrongUsage(f"{source}: {error}") from None
    return found


def _default_endpoints() -> str:
    try:
        return default_endpoints()
    except ValueError as error:
        raise WrongUsage(str(error)) from None


def endpoints_option(command: F, expose_value: bool = False) -> F:
    """Add --endpoints, which `connected` uses."""
    return click.option(
        "--endpoints",
        envvar="COTERIE_ENDPOINTS",
        default=_default_endpoints,
        callback=_parse_endpoints,
        expose_value=expose_value,
        help="Nodes to contact, as HOST:PORT,… "
        f"[default: those in the key file, or else {DEFAULT_ENDPOINT} "
        "and the other nodes of a `coterie up` there]. "
        "One is enough. Also COTERIE_ENDPOINTS.",
    )(command)


@contextmanager
def connected(timeout: float = TIMEOUT_S) -> Iterator[Client]:
    """Yield a client for --endpoints and map its errors to exit codes."""
    from ..sync import Client

    with _exit_codes(), Client(_endpoints(), timeout=timeout) as client:
        yield client


@contextmanager
def opened_cache(name: str) -> Iterator[Cache]:
    """As `connected`, for one cache. Importing `Client` would load the locks and the queues too."""
    from ..cache.cache import AsyncCache, Cache
    from ..runtime.handle import Handle
    from ..settings import settings

    with _exit_codes():
        handle = Handle(settings(_endpoints(), None, SESSION_TTL_S, TIMEOUT_S, None), blocking=True)
        assert handle.thread is not None
        with closing(handle.thread):
            yield Cache(handle, AsyncCache(handle, name, 0, "linearizable", None))


def _endpoints() -> Any:
    return click.get_current_context().meta.get("endpoints")


@contextmanager
def _exit_codes() -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        raise NoQuorum(str(error)) from error
    except PermissionDenied as error:
        raise Denied(str(error)) from error
    except LockLost as error:
        raise Lost(str(error)) from error
    except (CoterieError, ValueError, OverflowError) as error:
        kind = WrongUsage if isinstance(error, (ValueError, OverflowError)) else Failed
        raise kind(str(error)) from error


def json_option(text: str) -> Callable[[F], F]:
    return click.option("--json", "as_json", is_flag=True, help=text)


def _check_timeout(context: click.Context, _: click.Parameter, value: float | None) -> float | None:
    if value is not None and not (value >= 0 and math.isfinite(value)):
        raise click.UsageError("--timeout must be a finite number of seconds, 0 or more", context)
    return value


timeout_option = click.option(
    "--timeout",
    type=Seconds(),
    metavar="S",
    callback=_check_timeout,
    help="Give up after S seconds and exit 75.",
)


def note(text: str) -> None:
    """Tell a person something, apart from the output that scripts read."""
    with suppress(OSError):
        click.echo(text, err=True)


def echo_json(value: object) -> None:
    text = json.dumps(value, ensure_ascii=False)
    click.echo(CONTROLS.sub(lambda c: f"\\u{ord(c[0]):04x}", text))


def echo_bytes(data: bytes, newline: bool = False) -> None:
    """Write `data` unchanged to a pipe or file. A terminal gets escaped text and a newline."""
    if sys.stdout.isatty():
        text = data.decode(errors="backslashreplace").replace("\r\n", "\n")
        data = escaped(text, keep="\n\t").encode()
    sys.stdout.buffer.write(data)
    if newline or sys.stdout.isatty():
        sys.stdout.buffer.write(b"\n")
    sys.stdout.flush()


def read_argument(text: str) -> bytes:
    """Return an argument's bytes, or standard input for `-`."""
    if text != "-":
        return text.encode("utf-8", "surrogateescape")
    data = standard_input().read(INPUT_BYTES_MAX + 1)
    check_input_size(len(data), "standard input")
    return data


def bytes_field(name: str, content: bytes) -> dict[str, str]:
    """Return `content` as the JSON field `name`, or as `name_base64` if it is not UTF-8."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(content).decode()}


def table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> None:
    from rich.cells import cell_len

    rows = [tuple(map(escaped, row)) for row in rows]
    widths = [max(cell_len(row[column]) for row in (head, *rows)) for column in range(len(head))]
    for row in (head, *rows):
        cells = (
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)
        )
        click.echo("  ".join(cells).rstrip())
