"""Keys name stored values and locks, which processes of different releases share."""

from pathlib import Path

from support.pinned_keys import lines

NEWEST_FIRST = ("cee929fc", "cb93b509")


def with_all_fields_passed(line):
    """The key of a memoized call, which follows `coterie.key`, is the same for equal models."""
    public, separator, call = line.partition(" support.pinned_keys.echo(")
    if "'__dict__':{'item'" in call:
        call = call.replace("_fields_set__':{}", "_fields_set__':{'item'}")
    return public + separator + call


def test_each_key_is_that_of_the_newest_release_that_had_one():
    folder = Path(__file__).with_name("released_keys")
    releases = [(folder / f"{name}.txt").read_text("utf-8").splitlines() for name in NEWEST_FIRST]
    pinned = [next(k for k in keys if k != "refused") for keys in zip(*releases, strict=True)]
    assert list(lines()) == list(map(with_all_fields_passed, pinned))
